// For bench/run web: how soon a change shows, and what the server and the browser spend. The argument is the rounds.

import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { URL, browser, page, screenshot, serve, sh } from './browser.js';

const rounds = Number(process.argv[2]);
const devtools = await page.context().newCDPSession(page);
await devtools.send('Performance.enable');

/**
 * The percentage of five seconds that a counter of seconds advances by.
 * @param {() => Promise<number>} seconds
 */
async function share(seconds) {
  const before = await seconds();
  await sleep(5000);
  return ((await seconds()) - before) * 20;
}

/**
 * @param {string} way
 * @param {number} host The number in the names of its folders.
 */
async function measure(way, host) {
  const env = { DVS_RUN_DIR: `${process.env.HOME}/run${host}`, DVS_STATE_DIR: `${process.env.HOME}/state${host}` };
  const server = await serve(env);
  const print = (/** @type {string} */ figure, /** @type {number} */ value) => console.log(`${way}\t${figure}\t${value}`);
  const ofServer = async () => readFileSync(`/proc/${server.pid}/stat`, 'utf8').split(' ').slice(13, 15).reduce((sum, it) => sum + Number(it) / 100, 0);
  const ofPage = async () => (await devtools.send('Performance.getMetrics')).metrics.find((it) => it.name === 'ThreadTime')?.value ?? NaN;
  await page.goto(`${URL}#token=${process.env.ADMIN}`);
  await page.getByLabel('Map').waitFor();
  for (let round = 0; round < rounds; round++) {
    await sleep(Math.random() * 500);
    sh(`on ${host} run -d --name new${round} --nodes 1 -- sleep inf`);
    const start = performance.now();
    await page.waitForFunction((name) => document.querySelector(`tr[aria-label=${name}]`), `new${round}`);
    print('delay', performance.now() - start);
    await Promise.all([share(ofServer).then((it) => print('server', it)), share(ofPage).then((it) => print('page', it))]);
  }
  await screenshot(`measure-${host}`);
  await page.goto('about:blank');
  await sleep(3000);
  print('idle', await share(ofServer));
  await server.stop();
}

await measure('3 hosts', 1);
sh(`for host in 1 2 3; do on $host node stop --all --force; done
  ip netns add 4 && on 4 node start --count 50
  for node in $(seq 50); do on 4 run -d --name job$node --nodes 1 --on n$node -- sh -c 'for i in $(seq 99); do sleep inf & done; wait'; done
  eventually holds 'length == 5000' on 4 ps --json`);
await measure('50 nodes, 5,000 processes', 4);
await browser.close();
