// The map: a column for each node, and a band across them for each container and service.

import { nodeAction, scaleAction } from './actions.js';
import { select } from './details.js';
import { h } from './dom.js';
import { bytes, containerStatus, count, status } from './format.js';
import { keyOf, state, totals } from './state.js';

/** @import {Container, Node, Part, Service, Snapshot} from 'api' */
/** @import {Child, View} from './dom.js' */

const NATURAL = new Intl.Collator('en', { numeric: true });
const MAX_BANDS = 200;
const MAX_REPLICAS = 8;
/** With more nodes, columns are narrow and processes are dots. */
const MAX_WIDE_COLUMNS = 8;

/** @param {Snapshot} snapshot */
export function map({ nodes, containers, services }) {
  const wanted = state.filter.trim().toLowerCase();
  const matches = (/** @type {string[]} */ ...words) => words.some((word) => word.toLowerCase().includes(wanted));
  const plain = containers.filter((it) => !it.service && matches(it.name, it.image, it.vos, it.state, it.home, ...it.nodes));
  plain.sort((one, other) => NATURAL.compare(one.name, other.name));
  const rows = [
    ...services.filter((it) => matches(it.name, it.image, ...it.replicas.map((replica) => replica.node ?? ''))),
    ...plain.filter((it) => it.state !== 'exited'),
    ...plain.filter((it) => it.state === 'exited'),
  ];
  const parts = Map.groupBy(containers.flatMap((it) => it.parts ?? []), (it) => it.node);
  const byName = new Map(containers.map((it) => [it.name, it]));
  return h('section', { class: 'map card', 'aria-label': 'Map', tabindex: 0 },
    h('table', { class: nodes.length > MAX_WIDE_COLUMNS && 'dense', '--columns': nodes.length },
      h('thead', {}, h('tr', {}, h('td', {}), nodes.map((node) => heading(node, parts.get(node.name))))),
      h('tbody', {}, rows.slice(0, MAX_BANDS).map((it) => ('replicas' in it ? serviceRow(it, nodes, byName) : containerRow(it, nodes))))),
    rows.length > MAX_BANDS && h('p', { class: 'empty' }, `${rows.length - MAX_BANDS} more; use the filter to find them.`),
    !rows.length && (wanted
      ? h('p', { class: 'empty' }, `Nothing matches “${state.filter}”.`)
      : h('p', { class: 'empty' }, 'No containers yet. Try ', h('code', {}, 'dvs run -d -- sleep 600'))));
}

/**
 * @param {Node} node
 * @param {Part[]} [parts]
 */
function heading(node, parts) {
  const { cpu, memory } = totals({ parts });
  const isUp = node.state !== 'unreachable';
  const facts = [node.name, node.warning, node.address, ...Object.entries(node.labels).map((it) => it.join('='))];
  return h('th', { key: node.name, scope: 'col', class: node.state, title: facts.filter(Boolean).join('\n') },
    h('div', { class: 'line' }, h('strong', {}, node.name), status(node.state), nodeAction(node)),
    h('div', { class: 'bar', '--fill': isUp ? Math.min(1, cpu / 100 / node.cpus) : 0 }),
    h('small', {}, isUp ? `${(cpu / 100).toFixed(1)} of ${count(node.cpus, 'CPU')}` : 'no answer',
      isUp && h('span', { class: 'wide' }, ` · ${bytes(memory)}`)));
}

/**
 * The cells of a row. Neighbouring cells without content are merged.
 * @param {Node[]} nodes
 * @param {(node: string) => boolean} isOn Whether the band covers a node.
 * @param {(node: string) => Child[] | false} content
 */
function cells(nodes, isOn, content) {
  const covered = nodes.map((node) => isOn(node.name));
  const [first, last] = [covered.indexOf(true), covered.lastIndexOf(true)];
  /** @type {View[]} */
  const views = [];
  for (const [index, node] of nodes.entries()) {
    const [children, previous] = [content(node.name), views.at(-1)];
    const classes = covered[index]
      ? ['band', node.state, !covered[index - 1] && 'first', !covered[index + 1] && 'last']
      : [first < index && index < last && 'bridge'];
    const props = { key: node.name, class: classes.filter(Boolean).join(' ') };
    if (children) views.push(h('td', { ...props, 'data-node': node.name }, children));
    else if (previous?.props.colspan) previous.props.colspan = Number(previous.props.colspan) + 1;
    else views.push(h('td', { ...props, colspan: 1 }));
  }
  return views;
}

/**
 * @param {Container} container
 * @param {Node[]} nodes
 */
function containerRow(container, nodes) {
  const { name, home, copies } = container;
  const key = keyOf(container);
  const isOn = (/** @type {string} */ node) => node === home || container.nodes.includes(node);
  /** @param {string} node */
  const content = (node) => {
    const part = container.parts?.find((it) => it.node === node);
    const held = copies.flatMap((it) => it.nodes[node] ?? []);
    const copy = held.find((it) => it !== 'in sync') ?? held[0];
    if (!isOn(node)) return !!copy && [h('span', { class: 'copy' }, status(copy, `copy ${copy}`))];
    return [
      h('div', { class: 'line' },
        node === home && h('span', { class: 'home', 'data-moves': key }, 'home'),
        container.stale ? h('small', {}, 'stale') : part && load(part.cpu_percent, part.memory_bytes),
        copy && node !== home && status(copy, `copy ${copy}`)),
      part && h('div', { class: container.stale ? 'chips outdated' : 'chips' },
        part.sample.map(({ pid, name }) => h('span', { key: pid, class: 'chip process', title: `${name} ${pid}`, 'data-moves': `${key} ${pid}` },
          h('span', { class: 'wide' }, name, h('small', {}, ` ${pid}`)))),
        part.processes > part.sample.length && h('small', {}, `+${part.processes - part.sample.length}`)),
    ];
  };
  const worst = copies.find((it) => it.state !== 'healthy') ?? copies[0];
  return h('tr', { key, class: container.nodes.length ? container.vos : 'ended', 'aria-label': name },
    h('th', { scope: 'row' },
      h('div', { class: 'line' }, opener(container, 'name', name), h('span', { class: 'kind' }, container.vos)),
      h('div', { class: 'line' },
        containerStatus(container),
        // Its band may be out of sight.
        nodes.length > MAX_WIDE_COLUMNS && h('small', {}, `home ${home}`),
        worst && status(worst.state, `${worst.in_sync}/${worst.wanted} copies`))),
    cells(nodes, isOn, content));
}

/**
 * @param {Service} service
 * @param {Node[]} nodes
 * @param {Map<string, Container>} containers By name.
 */
function serviceRow(service, nodes, containers) {
  const placed = Map.groupBy(service.replicas.filter((it) => it.state !== 'lost'), (it) => it.node);
  /** @param {string} node */
  const content = (node) => {
    const replicas = placed.get(node) ?? [];
    const { cpu, memory } = totals({ parts: replicas.flatMap((it) => containers.get(it.name)?.parts ?? []) });
    const chips = replicas.slice(0, MAX_REPLICAS).map(({ name, slot, version, state }) => {
      const container = containers.get(name);
      const text = status(state, `#${slot} v${version}${state === 'running' ? '' : ` ${state}`}`);
      return container ? opener(container, 'chip', text) : h('span', { key: name, class: 'chip' }, text);
    });
    const more = replicas.length > MAX_REPLICAS && h('small', {}, `+${replicas.length - MAX_REPLICAS}`);
    return replicas.length > 0 && [h('div', { class: 'line' }, memory > 0 && load(cpu, memory)), h('div', { class: 'chips' }, chips, more)];
  };
  const vos = service.replicas.map((it) => containers.get(it.name)?.vos).find(Boolean) ?? '';
  return h('tr', { key: `service ${service.name}`, class: 'service', 'aria-label': service.name },
    h('th', { scope: 'row' },
      h('div', { class: 'line' }, h('strong', {}, service.name), h('span', { class: 'kind' }, `${vos} service`)),
      h('div', { class: 'line' }, status(service.status, `${service.running}/${service.desired} ${service.status}`), scaleAction(service))),
    cells(nodes, (node) => placed.has(node), content));
}

/**
 * @param {Container} container
 * @param {string} style
 * @param {Child} label
 */
function opener(container, style, label) {
  const key = keyOf(container);
  return h('button', { key, class: style, title: container.name, 'aria-expanded': `${state.selected === key}`, onclick: () => select(key) }, label);
}

/**
 * @param {number} cpu
 * @param {number} memory
 */
function load(cpu, memory) {
  return h('small', {}, `${cpu}%`, h('span', { class: 'wide' }, ` CPU · ${bytes(memory)}`));
}

/** The node of each process and home. It outlasts the moment in which a moving one is on no node. */
const lastSeen = /** @type {Map<string, {node: string, time: number}>} */ (new Map());

/** Lets each process or home that has changed its node glide over from its former column. */
export function animateMoves() {
  const time = performance.now();
  const column = (/** @type {string} */ name) => state.snapshot?.nodes.findIndex((it) => it.name === name) ?? 0;
  for (const element of document.querySelectorAll('[data-moves]')) {
    const [key, cell] = [element.getAttribute('data-moves') ?? '', element.closest('td')];
    const [node, before] = [cell?.dataset.node ?? '', lastSeen.get(key)?.node];
    lastSeen.set(key, { node, time });
    if (!cell || !before || before === node || !(element instanceof HTMLElement)) continue;
    element.dataset.from = before;
    element.style.setProperty('--distance', `${(column(before) - column(node)) * cell.offsetWidth}px`);
  }
  lastSeen.forEach((seen, key) => time - seen.time > 10_000 && lastSeen.delete(key));
}
