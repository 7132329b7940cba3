// Everything that the page shows. The types are generated from the API's OpenAPI document.

/** @import {Container, Event, Identity, Snapshot} from 'api' */

/** The charts show this many milliseconds. */
export const HISTORY = 120_000;

export const state = {
  token: sessionStorage.getItem('token'),
  wasTokenRefused: false,
  identity: /** @type {Identity | null} */ (null),
  snapshot: /** @type {Snapshot | null} */ (null),
  /** Why the snapshot is not current. */
  error: '',
  events: /** @type {Event[]} */ ([]),
  /** By container key. */
  history: /** @type {Map<string, {time: number, cpu: number, memory: number}[]>} */ (new Map()),
  filter: '',
  /** The key of the container whose details are open. */
  selected: '',
};

/**
 * Changes the state, and has the page drawn again.
 * @param {Partial<typeof state>} [values]
 */
export function change(values) {
  Object.assign(state, values);
  dispatchEvent(new CustomEvent('statechange'));
}

/**
 * A replicated container keeps its key when it fails over.
 * @param {Container} container
 */
export function keyOf({ name, home, copies }) {
  return copies.some((it) => it.kind === 'container') ? name : `${home}/${name}`;
}

/** @param {Pick<Container, 'parts'>} container */
export function totals({ parts }) {
  return (parts ?? []).reduce(
    (sum, it) => ({
      cpu: sum.cpu + it.cpu_percent,
      memory: sum.memory + it.memory_bytes,
      processes: sum.processes + it.processes,
    }),
    { cpu: 0, memory: 0, processes: 0 },
  );
}

/** @param {Snapshot} snapshot */
export function record(snapshot) {
  const history = new Map(snapshot.containers.map((container) => {
    const samples = state.history.get(keyOf(container))?.filter((it) => it.time > snapshot.time - HISTORY) ?? [];
    if (container.parts?.length && !container.stale) samples.push({ time: snapshot.time, ...totals(container) });
    return [keyOf(container), samples];
  }));
  change({ snapshot, history, error: '' });
}
