// Requests to the API, with the token.

import { describe } from './format.js';
import { change, state } from './state.js';

/** @import {Container} from 'api' */

/**
 * @param {string} path
 * @param {RequestInit} options
 */
async function request(path, options) {
  const headers = { Authorization: `Bearer ${state.token}`, 'Content-Type': 'application/json' };
  const response = await fetch(`v1/${path}`, { ...options, headers }).catch(() => {
    throw new Error('dvs web does not answer');
  });
  if (response.status === 401) signIn(null, true);
  if (!response.ok) throw new Error((await response.json().catch(() => null))?.message ?? `HTTP ${response.status}`);
  return response;
}

/**
 * The token lasts as long as the browser's tab.
 * @param {string | null} token
 */
export function signIn(token, wasTokenRefused = false) {
  if (token) sessionStorage.setItem('token', token);
  else sessionStorage.removeItem('token');
  change({ token, wasTokenRefused, identity: null, snapshot: null, error: '' });
}

/**
 * @param {string} path
 * @param {AbortSignal} signal
 */
export async function get(path, signal) {
  return (await request(path, { signal })).json();
}

/**
 * @param {string} path
 * @param {object} [body]
 */
export function send(path, body, method = 'POST') {
  return request(path, { method, body: JSON.stringify(body) });
}

/** @param {Container} container */
export function pathOf({ name, home }, verb = '') {
  return `containers/${encodeURIComponent(name)}${verb}?home=${encodeURIComponent(home)}`;
}

/**
 * Reads a stream to its end.
 * @template T
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(items: T[]) => void} take
 */
export async function stream(path, signal, take) {
  const reader = (await request(path, { signal })).body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let chunk; (chunk = (await reader?.read())?.value); ) {
    const lines = (rest + chunk).split('\n');
    rest = lines.pop() ?? '';
    const items = lines.map((line) => JSON.parse(line));
    const problem = items.at(-1)?.kind && items.pop();
    take(items);
    if (problem) throw new Error(problem.message);
  }
}

/** Work that repeats a second after each end, for as long as it is wanted and the page is visible. */
export class Subscription {
  #key = '';
  #controller = new AbortController();

  /**
   * @param {string} key Another key starts the work anew, and an empty one stops it.
   * @param {(signal: AbortSignal) => Promise<unknown>} work
   * @param {(error: string) => void} [onError]
   */
  async follow(key, work, onError) {
    const wanted = key && state.token && !document.hidden ? `${state.token} ${key}` : '';
    if (wanted === this.#key) return;
    this.#key = wanted;
    this.#controller.abort();
    const { signal } = (this.#controller = new AbortController());
    while (wanted && !signal.aborted) {
      await work(signal).catch((error) => signal.aborted || onError?.(describe(error)));
      await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }
}
