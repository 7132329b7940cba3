// Drives the page through its states, a migration and the loss of a host.

import assert from 'node:assert/strict';
import { URL, browser, page, screenshot, serve, sh } from './browser.js';

const MARKUP = '<img src=x onerror=alert(1)>';
// Real load makes better screenshots, but slows the other tests.
const WORKER = process.env.DVS_TEST_FULL ? '/bin/md5sum /dev/zero' : '/bin/sleep inf';
const [details, dialog] = [page.getByRole('complementary'), page.getByRole('dialog')];
const button = (/** @type {string} */ name) => page.getByRole('button', { name, exact: true });
const row = (/** @type {string} */ name) => page.getByRole('row', { name, exact: true });
const focused = () => page.evaluate(() => document.activeElement?.ariaLabel ?? document.activeElement?.textContent);

/** @param {string} label */
async function tabTo(label) {
  for (let presses = 0; (await focused()) !== label; presses++) {
    assert(presses < 50, `Tab does not reach ${label}`);
    await page.keyboard.press('Tab');
  }
}

/** @param {string} verb */
async function confirm(verb) {
  await button(verb).click();
  await dialog.waitFor({ state: 'detached' });
}

console.log('== signing in, and the empty and reconnecting states');
let server = await serve({ DVS_RUN_DIR: `${process.cwd()}/none`, DVS_STATE_DIR: `${process.cwd()}/none` });
await page.goto(`${URL}#token=wrong`);
await page.getByText('does not know this token').waitFor();
assert.equal(page.url(), URL);
await screenshot('sign-in');
await page.getByLabel('Token').fill(`${process.env.READER}`);
await page.keyboard.press('Enter');
await page.getByText('No node runs').waitFor();
await server.stop();
await page.getByText('reconnecting').waitFor();
server = await serve();
await page.getByText('No containers yet').waitFor();
await screenshot('empty');
assert.equal(await button('Drain n1').count(), 0);
await page.goto(`${URL}#token=${process.env.ADMIN}`);

console.log('== a migration, by keyboard');
sh(`on 1 run -d --name build --place spread --image base -- sh -c 'for i in 1 2 3 4; do echo started worker $i; ${WORKER} & done; wait'
  on 3 run -dq --name db --copies 3 --restart always --image base -- httpd -f
  on 1 service create -d --name shop --replicas 2 -p 8080:80 --image base -- httpd -f`);
await button('build').waitFor();
await tabTo('build');
await page.keyboard.press('Enter');
await details.getByRole('log').getByText('started worker 4').waitFor();
const pid = await details.getByRole('row', { name: / n3 .*placed by n1/ }).first().getByRole('cell').first().innerText();
await row('build').locator('[data-node=n3]').getByText(pid).waitFor();
await tabTo(`Migrate process ${pid}`);
await page.keyboard.press('Enter');
await page.keyboard.press('ArrowUp');
await screenshot('dialog');
await tabTo('Migrate');
await page.keyboard.press('Enter');
await row('build').locator('[data-node=n1] [data-from=n3]').getByText(pid).waitFor();
await details.getByText('migrated from n3').waitFor();
await page.getByLabel('Activity').getByText(`pid ${pid}`).waitFor();
await dialog.waitFor({ state: 'detached' });
assert((await details.locator('polyline').first().getAttribute('points'))?.includes(' '));
await page.waitForFunction(() => document.getAnimations().every((it) => Number(it.currentTime) > 900));
await screenshot('map');
await page.keyboard.press('Escape');
await details.waitFor({ state: 'detached' });
assert.equal(await focused(), 'build');

console.log('== text stays text, and a stop is confirmed');
sh(`on 2 run -dq --name odd --nodes 1 --image base -- sh -c 'echo "$0"; sleep inf' "$1"`, MARKUP);
await button('odd').click();
await details.getByRole('log').getByText(MARKUP).waitFor();
assert.equal(await page.locator('main img').count(), 0);
await button('Stop odd').click();
await confirm('Cancel');
assert.equal(sh('on 2 ls -q -f name=odd'), 'odd');
await button('Stop odd').click();
await confirm('Stop');
await button('Remove odd').click();
sh('on 2 rm odd');
await button('Remove').click();
await dialog.getByRole('alert').getByText('no container is called odd').waitFor();
await screenshot('error');
await confirm('Cancel');

console.log('== scaling and draining');
await button('Scale shop').click();
await dialog.getByLabel('Replicas').fill('3');
await confirm('Scale');
await row('shop').getByText('3/3 running').waitFor();
await button('Drain n2').click();
await confirm('Drain');
await row('shop').locator('[data-node=n2]').waitFor({ state: 'detached' });
await button('Resume n2').click();
await confirm('Resume');

console.log('== the loss of a host, in the dark theme');
const background = () => page.evaluate(() => getComputedStyle(document.documentElement).backgroundColor);
const light = await background();
await button('Theme').click();
assert.notEqual(await background(), light);
await button('db').click();
await row('db').getByText('3/3 copies').waitFor();
sh('pull_plug 3');
await page.getByRole('columnheader', { name: /^n3 unreachable/ }).waitFor();
await screenshot('lost');
await row('db').locator('.home[data-from=n3]').waitFor();
for (const text of ['running', '2/3 copies', 'copy lost']) await row('db').getByText(text).waitFor();
await details.getByRole('row', { name: /httpd/ }).waitFor();
await screenshot('failover');
await server.stop();
await page.getByRole('alert').getByText('This is the state at').waitFor();
await page.setViewportSize({ width: 420, height: 1100 });
await screenshot('narrow');
await browser.close();
