// The changes that the page can make. Each asks first, in a dialog that also shows its error.

import { pathOf, send } from './client.js';
import { h, patch, submitted } from './dom.js';
import { describe } from './format.js';
import { change, keyOf, state } from './state.js';

/** @import {Container, Drained, Node, Process, Service} from 'api' */
/** @import {View} from './dom.js' */
/** @typedef {{text: string, fields?: View[], ends?: boolean, run: (form: FormData) => Promise<unknown>}} Action */

/**
 * A button that only administrative tokens see.
 * @param {string} verb
 * @param {string} subject
 * @param {() => Action} action
 */
function button(verb, subject, action) {
  const title = `${verb} ${subject}`;
  return state.identity?.admin && h('button', { 'aria-label': title, onclick: () => ask(verb, title, action()) }, verb);
}

/**
 * @param {string} verb
 * @param {string} title
 * @param {Action} action
 */
function ask(verb, title, { text, fields = [], ends = false, run }) {
  const dialog = document.body.appendChild(document.createElement('dialog'));
  let isBusy = false;
  /** @param {Event} event */
  const onsubmit = async (event) => {
    const form = submitted(event);
    if (isBusy) return;
    isBusy = true;
    draw();
    const error = await run(form).then(() => '', describe);
    isBusy = false;
    if (error) draw(error);
    else dialog.close();
  };
  // A failure opens the dialog again if it was closed meanwhile.
  const draw = (error = '') => {
    patch(dialog, [h('form', { onsubmit },
      h('h2', {}, title),
      h('p', {}, text),
      fields,
      error && h('p', { role: 'alert', class: 'notice bad' }, error),
      h('div', { class: 'buttons' },
        h('button', { type: 'button', onclick: () => dialog.close() }, isBusy ? 'Hide' : 'Cancel'),
        h('button', { class: ends ? 'danger' : 'primary', 'aria-disabled': isBusy }, isBusy ? 'Working…' : verb)))]);
    if (!dialog.open) document.body.appendChild(dialog).showModal();
  };
  dialog.ariaLabel = title;
  dialog.onclose = () => dialog.remove();
  draw();
}

/** @param {(node: string) => boolean} isAllowed */
function destination(isAllowed) {
  const nodes = state.snapshot?.nodes.filter((it) => it.state === 'ready' && isAllowed(it.name)) ?? [];
  return h('label', {}, 'To node', h('select', { name: 'to', required: true }, nodes.map((it) => h('option', {}, it.name))));
}

/**
 * @param {string} name
 * @param {string} text
 */
function checkbox(name, text) {
  return h('label', { class: 'check' }, h('input', { type: 'checkbox', name }), text);
}

/** @param {Node} node */
export function nodeAction({ name, state }) {
  const path = `nodes/${encodeURIComponent(name)}`;
  if (state === 'drained') return button('Resume', name, () => ({ text: 'It gets work again.', run: () => send(`${path}/resume`) }));
  return state === 'ready' && button('Drain', name, () => ({
    text: 'It gets no new work, and its replicas of services are replaced on other nodes.',
    fields: [checkbox('migrate', 'Also move its processes and containers. Their outside connections may be cut.')],
    ends: true,
    async run(form) {
      /** @type {Drained} */
      const { obstacles } = await (await send(`${path}/drain?migrate=${form.has('migrate')}`)).json();
      if (obstacles.length) throw new Error(`${name} is drained, but ${obstacles.join('\n')}`);
    },
  }));
}

/** @param {Service} service */
export function scaleAction({ name, min, max }) {
  const number = { type: 'number', min: 0, max: 1000 };
  return button('Scale', name, () => ({
    text: 'Surplus replicas finish their connections, then end.',
    fields: [
      h('label', {}, 'Replicas', h('input', { ...number, name: 'min', value: min, required: true })),
      h('label', {}, 'Under load, up to', h('input', { ...number, name: 'max', value: max > min && max, placeholder: 'the same' })),
    ],
    run: (form) => send(`services/${encodeURIComponent(name)}/scale`, {
      replicas: Number(form.get('min')),
      max_replicas: Number(form.get('max') || form.get('min')),
    }),
  }));
}

/**
 * @param {Container} container
 * @param {Process} process
 */
export function migrateAction(container, { pid, node }) {
  return container.nodes.length > 1 && button('Migrate', `process ${pid}`, () => ({
    text: `It leaves ${node} with its memory, files and connections.`,
    fields: [destination((it) => it !== node && container.nodes.includes(it)), checkbox('tree', 'With its descendants')],
    run: (form) => send(pathOf(container, '/migrate'), { pid, to: form.get('to'), tree: form.has('tree') }),
  }));
}

/** @param {Container} container */
export function containerActions(container) {
  const { name, service, detached } = container;
  const hasEnded = container.state === 'exited';
  const afterwards = service ? `Service ${service} replaces it.` : detached ? 'Its files stay.' : 'It cannot be started again.';
  return [
    hasEnded
      ? !service && button('Start', name, () => ({ text: 'Its command runs again.', run: () => send(pathOf(container, '/start')) }))
      : button('Stop', name, () => ({
        text: `All its processes end. ${afterwards}`,
        ends: true,
        run: () => send(pathOf(container, '/stop')),
      })),
    detached && !service && state.snapshot?.nodes.length !== 1 && button('Move', name, () => ({
      text: 'Its home moves, with its files, processes and TCP connections.',
      fields: [destination((it) => it !== container.home)],
      ends: true,
      async run(form) {
        await send(pathOf(container, '/migrate'), { to: form.get('to') });
        change({ selected: keyOf({ ...container, home: String(form.get('to')) }) });
      },
    })),
    hasEnded && button('Remove', name, () => ({
      text: 'Its files and logs are deleted for good. Its volumes stay.',
      ends: true,
      run: () => send(pathOf(container), undefined, 'DELETE').then(() => change({ selected: '' })),
    })),
  ];
}
