// The panel for one container: its charts, its processes with the reasons for their nodes, and its log.

import { containerActions, migrateAction } from './actions.js';
import { Subscription, get, pathOf, stream } from './client.js';
import { h } from './dom.js';
import { bytes, containerStatus, count } from './format.js';
import { HISTORY, change, keyOf, state } from './state.js';

/** @import {Container, LogLine, Process} from 'api' */

const MAX_LINES = 500;
const MAX_PROCESSES = 200;
// eslint-disable-next-line no-control-regex -- These are a terminal's colour codes.
const COLOURS = /\x1b\[[0-9;]*m/g;

const subscriptions = { processes: new Subscription(), log: new Subscription() };
const blank = () => ({
  processes: /** @type {Process[]} */ ([]),
  processError: '',
  search: '',
  lines: /** @type {(LogLine & {key: number})[]} */ ([]),
  logError: '',
});
let panel = blank();
/** Gets the focus back when the panel closes. */
let opener = document.activeElement;

/** @param {Partial<typeof panel>} values */
function show(values) {
  Object.assign(panel, values);
  change();
}

/**
 * Opens the panel, or closes it with an empty key.
 * @param {string} key
 */
export function select(key) {
  if (key !== state.selected) panel = blank();
  if (key) opener = document.activeElement;
  change({ selected: key });
  requestAnimationFrame(() => /** @type {HTMLElement | null} */ (key ? document.querySelector('aside') : opener)?.focus());
}

function selected() {
  return state.snapshot?.containers.find((it) => keyOf(it) === state.selected);
}

/** Starts and stops the panel's requests. */
export function followDetails() {
  const container = selected();
  const query = container?.nodes.length ? `${new URLSearchParams({ container: container.name, home: container.home })}` : '';
  subscriptions.processes.follow(
    query,
    async (signal) => show({ processes: await get(`processes?${query}`, signal), processError: '' }),
    (processError) => show({ processError }),
  );
  const path = container?.detached ? `${pathOf(container, '/logs')}&follow=true&tail=${MAX_LINES}` : '';
  subscriptions.log.follow(path && `${path} ${container?.state}`, async (signal) => {
    let key = 0;
    await stream(path, signal, (/** @type {LogLine[]} */ more) => {
      show({ lines: [...(key ? panel.lines : []), ...more.map((it) => ({ ...it, key: key++ }))].slice(-MAX_LINES), logError: '' });
    });
    // The log of an ended container is complete until its state changes.
    if (container?.state === 'exited') await new Promise((resolve) => signal.addEventListener('abort', resolve));
  }, (logError) => show({ logError }));
}

export function details() {
  const container = selected();
  return state.selected && h('aside', { key: state.selected, class: 'card', 'aria-label': 'Details', tabindex: -1 },
    h('div', { class: 'line' },
      h('h2', {}, container?.name ?? state.selected),
      container && containerStatus(container),
      h('div', { class: 'buttons' },
        container && containerActions(container),
        h('button', { key: 'close', 'aria-label': 'Close', title: 'Close (Esc)', onclick: () => select('') }, '✕'))),
    container ? [
      facts(container),
      h('div', { class: 'charts' }, chart('CPU', 'cpu', (value) => `${value}%`), chart('Memory', 'memory', bytes)),
      container.nodes.length > 0 && processes(container),
      log(container),
    ] : h('p', { class: 'empty' }, 'This container was removed, or has moved to another home.'));
}

/** @param {Container} container */
function facts({ image, command, home, ports, copies, error, checkpoint_time: saved, checkpoint_error: unsaved }) {
  const age = saved && `${Math.max(0, Math.round(((state.snapshot?.time ?? saved) - saved) / 1000))} s ago`;
  const checkpoint = [age, unsaved].filter(Boolean).join('\n');
  const holders = copies.map((it) => `${it.name}: ${it.state}; ${Object.entries(it.nodes).map((copy) => copy.join(' ')).join(', ')}`).join('\n');
  const rows = Object.entries({ Image: image, Command: command, Home: home, Ports: ports.join(', '), Copies: holders, Checkpoint: checkpoint, Error: error });
  return h('dl', {}, rows.flatMap(([name, text]) => (text ? [h('dt', {}, name), h('dd', {}, text)] : [])));
}

/**
 * @param {string} title
 * @param {'cpu' | 'memory'} field
 * @param {(value: number) => string} format
 */
function chart(title, field, format) {
  const samples = state.history.get(state.selected) ?? [];
  const now = state.snapshot?.time ?? 0;
  const span = Math.min(HISTORY, Math.max(1000, now - (samples[0]?.time ?? now)));
  const peak = Math.max(0, ...samples.map((it) => it[field]));
  const points = samples.map((it) => [100 - (100 * (now - it.time)) / span, 99 - (85 * it[field]) / Math.max(peak, 10)]);
  const area = [[points[0]?.[0] ?? 0, 100], ...points, [points.at(-1)?.[0] ?? 0, 100]];
  return h('figure', {},
    h('figcaption', {}, `${title} `, h('strong', {}, format(samples.at(-1)?.[field] ?? 0))),
    h('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title} over time` },
      h('polygon', { points: area.join(' ') }),
      h('polyline', { points: points.join(' ') })),
    h('small', {}, `peak ${format(peak)} in the last ${Math.round(span / 1000)} s`));
}

/** @param {Container} container */
function processes(container) {
  const found = panel.processes.filter((it) => `${it.pid} ${it.node} ${it.command} ${it.why}`.includes(panel.search));
  const oninput = (/** @type {Event} */ event) => show({ search: /** @type {HTMLInputElement} */ (event.target).value });
  const rows = found.sort((one, other) => one.pid - other.pid).slice(0, MAX_PROCESSES).map((it) => h('tr', { key: it.pid },
    h('td', {}, `${it.pid}`),
    h('td', {}, it.node),
    h('td', {}, h('code', { title: it.command }, it.command), h('small', {}, it.why)),
    h('td', {}, migrateAction(container, it))));
  return h('section', {},
    h('div', { class: 'line' },
      h('h3', {}, count(found.length, 'process'), found.length > rows.length && `, ${rows.length} shown`),
      h('input', { type: 'search', placeholder: 'Find', 'aria-label': 'Find a process', oninput })),
    !state.error && panel.processError && h('p', { class: 'notice warn' }, panel.processError),
    h('div', { class: 'processes' }, h('table', {},
      h('thead', {}, h('tr', {}, ['PID', 'Node', 'Command, and why it is there'].map((it) => h('th', {}, it)), h('td', {}))),
      h('tbody', {}, rows))));
}

/** @param {Container} container */
function log({ detached }) {
  const lines = panel.lines.map(({ key, time, stream, text }) => h('div', { key, class: stream, title: time }, text.slice(0, 4000).replace(COLOURS, '') || ' '));
  const absence = detached ? 'No output yet.' : 'Its output goes to the command that started it.';
  return h('section', {},
    h('h3', {}, 'Log'),
    !state.error && panel.logError && h('p', { class: 'notice warn' }, panel.logError),
    h('div', { class: 'log', role: 'log', 'aria-label': 'Log', 'aria-live': 'off', tabindex: 0 },
      h('div', {}, lines.length ? lines : h('small', {}, absence))));
}
