// The page's frame: signing in, the connection, the activity list and the keys.

import { Subscription, get, signIn, stream } from './client.js';
import { details, followDetails, select } from './details.js';
import { h, patch, submitted } from './dom.js';
import { count, status } from './format.js';
import { animateMoves, map } from './map.js';
import { change, record, state, totals } from './state.js';

/** @import {Event as ClusterEvent, Snapshot} from 'api' */

const MAX_EVENTS = 50;
/** Without a snapshot for so many milliseconds, the connection counts as lost. */
const SILENCE = 6000;
const subscriptions = { stats: new Subscription(), events: new Subscription() };

/** @param {AbortSignal} signal */
async function readSnapshots(signal) {
  const silent = new AbortController();
  const both = AbortSignal.any([signal, silent.signal]);
  const arm = () => setTimeout(() => silent.abort(new Error('dvs web does not answer')), SILENCE);
  let timer = arm();
  change({ identity: await get('token', both) });
  await stream('stats?follow=true', both, (/** @type {Snapshot[]} */ snapshots) => {
    clearTimeout(timer);
    timer = arm();
    snapshots.forEach(record);
  });
}

/** @param {AbortSignal} signal */
function readEvents(signal) {
  /** @type {ClusterEvent[]} */
  let events = [];
  return stream('events?follow=true&since=10m', signal, (/** @type {ClusterEvent[]} */ more) => {
    for (const event of more.filter((it) => it.action !== 'exec_start')) {
      // Every host records the changes of a service.
      const last = event.action === 'service' && events.find((it) => it.container === event.container);
      if (!last || attributes(last) !== attributes(event)) events = [event, ...events].slice(0, MAX_EVENTS);
    }
    change({ events });
  });
}

/** @param {ClusterEvent} event */
function attributes(event) {
  return Object.entries(event.attributes).map((it) => it.join(' ')).join(', ');
}

/** @param {ClusterEvent} event */
function sentence(event) {
  const { pid, from, to, reason, replicas, version, update } = event.attributes;
  const [text, note] = {
    migrate: [`pid ${pid} moved from ${from} to ${to}`, reason],
    failover: [`failed over from ${from} to ${event.node}`],
    service: [`wants ${count(Number(replicas), 'replica')} of version ${version}`, update !== 'completed' && update],
  }[event.action] ?? [`${event.action.replace('_', ' ')} on ${event.node}`, attributes(event)];
  return [text, h('small', {}, note)];
}

function header() {
  const { snapshot, identity, token, error } = state;
  const running = snapshot?.containers.filter((it) => it.state === 'running') ?? [];
  const { processes } = totals({ parts: running.flatMap((it) => it.parts ?? []) });
  const oninput = (/** @type {Event} */ event) => change({ filter: /** @type {HTMLInputElement} */ (event.target).value });
  return h('header', {},
    h('h1', {}, h('img', { src: 'icon.svg', alt: '' }), 'DVS'),
    token && h('span', { role: 'status' }, status(error ? 'reconnecting' : snapshot ? 'live' : 'connecting')),
    snapshot && h('small', {}, [count(snapshot.nodes.length, 'node'), count(running.length, 'container'), count(processes, 'process')].join(' · ')),
    h('div', { class: 'buttons' },
      snapshot && h('input', { id: 'filter', type: 'search', value: state.filter, placeholder: 'Filter ( / )', 'aria-label': 'Filter', oninput }),
      identity && h('small', {}, identity.name, !identity.admin && ' (read-only)'),
      h('button', { onclick: switchTheme }, 'Theme'),
      token && h('button', { onclick: () => signIn(null) }, 'Sign out')));
}

function signInForm() {
  return h('form', { class: 'card sign-in', onsubmit: (event) => signIn(String(submitted(event).get('token')).trim()) },
    h('h2', {}, 'Sign in'),
    h('p', {}, 'Open the link that ', h('code', {}, 'dvs web'), ' printed, or enter a token from its token file.'),
    state.wasTokenRefused && h('p', { role: 'alert', class: 'notice bad' }, 'The server does not know this token.'),
    h('label', {}, 'Token', h('input', { type: 'password', name: 'token', required: true, autofocus: true, pattern: '[ -~]+' })),
    h('div', { class: 'buttons' }, h('button', { class: 'primary' }, 'Sign in')));
}

function activity() {
  const items = state.events.map((event) => h('li', { key: event.time + event.node },
    h('small', {}, new Date(event.time).toLocaleTimeString()),
    h('strong', {}, event.container),
    sentence(event)));
  return h('section', { class: 'activity card', 'aria-label': 'Activity', tabindex: 0 },
    h('h3', {}, 'Activity'),
    items.length ? h('ul', {}, items) : h('small', {}, 'Nothing in the last ten minutes.'));
}

function content() {
  const { snapshot, error } = state;
  const age = snapshot ? ` This is the state at ${new Date(snapshot.time).toLocaleTimeString()}.` : '';
  return h('main', { class: error && 'stale' },
    h('div', { class: 'overview' },
      error && h('p', { role: 'alert', class: 'notice bad' }, `No connection: ${error}. Trying again.${age}`),
      h('div', { class: 'warnings' }, snapshot?.warnings.map((it) => h('p', { class: 'notice warn' }, it))),
      snapshot && (snapshot.nodes.length
        ? [map(snapshot), activity()]
        : h('p', { class: 'card empty' }, 'No node runs. Start one with ', h('code', {}, 'dvs node start')))),
    snapshot && details());
}

function switchTheme() {
  const { style } = document.documentElement;
  const isDark = style.colorScheme ? style.colorScheme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.setItem('theme', (style.colorScheme = isDark ? 'light' : 'dark'));
}

let frame = 0;
function update() {
  subscriptions.stats.follow('stats', readSnapshots, (error) => change({ error }));
  subscriptions.events.follow(state.snapshot?.nodes.length && !state.error ? 'events' : '', readEvents);
  followDetails();
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    patch(document.getElementById('app') ?? document.body, [header(), state.token ? content() : signInForm()]);
    animateMoves();
  });
}

/** The link's token is in the fragment, which a browser sends nowhere. It is removed from the address bar. */
function takeToken() {
  const token = location.hash.match(/^#token=(.+)/)?.[1];
  history.replaceState(null, '', location.pathname);
  if (token) signIn(token);
}

addEventListener('keydown', (event) => {
  if (document.querySelector('dialog[open]')) return;
  if (event.key === 'Escape' && state.selected) select('');
  if (event.key === '/' && !(event.target instanceof HTMLInputElement)) {
    event.preventDefault();
    document.getElementById('filter')?.focus();
  }
});
addEventListener('statechange', update);
addEventListener('hashchange', takeToken);
document.addEventListener('visibilitychange', update);
document.documentElement.style.colorScheme = localStorage.getItem('theme') ?? '';
takeToken();
update();
