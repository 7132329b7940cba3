// Numbers and states, as people read them.

import { h } from './dom.js';

/** @import {Container} from 'api' */

const TONES = {
  good: ['running', 'ready', 'healthy', 'in sync', 'live'],
  bad: ['unreachable', 'unknown', 'unhealthy', 'unavailable', 'lost', 'failed'],
  plain: ['exited', 'idle'],
};

/** @param {number} amount */
export function bytes(amount) {
  const power = Math.min(4, Math.floor(Math.log2(amount || 1) / 10));
  const value = amount / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/**
 * @param {number} number
 * @param {string} noun
 */
export function count(number, noun) {
  return `${number.toLocaleString('en')} ${noun}${number === 1 ? '' : noun.endsWith('s') ? 'es' : 's'}`;
}

/**
 * A state as a coloured dot and a word, so that colour alone never carries it.
 * @param {string} word
 */
export function status(word, text = word) {
  const tone = Object.entries(TONES).find(([, words]) => words.includes(word))?.[0] ?? 'warn';
  return h('span', { class: `status ${tone}` }, text);
}

/** @param {Container} container */
export function containerStatus({ state, health, exit_code: code }) {
  if (state === 'exited') return status(state, `exited (${code ?? '?'})`);
  return status(state === 'running' && health !== 'none' ? health : state);
}

/** @param {unknown} error */
export function describe(error) {
  return error instanceof Error ? error.message : String(error);
}
