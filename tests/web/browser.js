// Headless Chromium, dvs web and the hosts of page.sh.

import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { chromium } from 'playwright-core';

export const URL = 'http://127.0.0.1:7119/';

/**
 * Runs a line with the functions of tests/failover/hosts.sh.
 * @param {string} line
 * @param {string[]} words Its arguments.
 */
export function sh(line, ...words) {
  return execFileSync('nsenter', [`--net=${process.env.HUB}`, 'bash', '-ec', `. ./functions.sh; ${line}`, 'bash', ...words]).toString().trim();
}

export async function serve(env = {}) {
  const server = spawn('dvs', ['web', '--token-file', 'tokens'], { env: { ...process.env, ...env }, stdio: ['ignore', 'pipe', 'inherit'] });
  process.on('exit', () => server.kill('SIGKILL'));
  await once(server.stdout, 'data');
  return { pid: server.pid, stop: () => server.kill() && once(server, 'exit') };
}

export const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ['--disable-gpu', '--disable-quic'] });
export const page = await browser.newPage({ viewport: { width: 1400, height: 760 } });
page.setDefaultTimeout(90_000);
page.on('pageerror', (error) => {
  throw error;
});

/** @param {string} name */
export function screenshot(name) {
  return page.screenshot({ path: `${import.meta.dirname}/../../target/screenshots/${name}.png`, caret: 'initial' });
}
