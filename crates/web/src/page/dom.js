// Updates the document in place from a description, so that focus, selection and scrolling survive each snapshot.
// Strings only ever become text nodes.

/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: Event) => unknown)>} Props */
/** @typedef {{tag: string, props: Props, children: (View | string)[]}} View */
/** @typedef {View | string | false | null | undefined} Child */

const SVG_TAGS = ['svg', 'polyline', 'polygon'];
/** @type {WeakMap<Node, {key: string, props: Props}>} */
const rendered = new WeakMap();

/**
 * Describes an element. `key` identifies it among its siblings, `onNAME` is a handler and `--NAME` a CSS variable.
 * @param {string} tag
 * @param {Props} props
 * @param {(Child | Child[])[]} children
 * @returns {View}
 */
export function h(tag, props, ...children) {
  return { tag, props, children: children.flat().map((child) => child || '') };
}

/**
 * Makes the children of an element match a description.
 * @param {Element} parent
 * @param {(View | string)[]} views
 */
export function patch(parent, views) {
  const wanted = new Map(views.flatMap((view, index) => {
    const key = typeof view === 'string' ? `#${index}` : `${view.tag} ${view.props.key ?? `#${index}`}`;
    return view ? [[key, view]] : [];
  }));
  const existing = new Map([...parent.childNodes].map((node) => [rendered.get(node)?.key ?? '', node]));
  existing.forEach((node, key) => wanted.has(key) || node.remove());
  let next = parent.firstChild;
  for (const [key, view] of wanted) {
    const node = existing.get(key) ?? create(view);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
    if (typeof view !== 'string') update(/** @type {HTMLElement} */ (node), view);
    else if (node.nodeValue !== view) node.nodeValue = view;
    rendered.set(node, { key, props: typeof view === 'string' ? {} : view.props });
  }
}

/** @param {View | string} view */
function create(view) {
  if (typeof view === 'string') return document.createTextNode(view);
  return SVG_TAGS.includes(view.tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', view.tag)
    : document.createElement(view.tag);
}

/**
 * @param {HTMLElement} element
 * @param {View} view
 */
function update(element, { props, children }) {
  const before = rendered.get(element)?.props ?? {};
  for (const name in { ...before, ...props }) {
    const value = props[name];
    if (name === 'key' || value === before[name]) continue;
    if (name.startsWith('on')) Reflect.set(element, name, value);
    else if (name.startsWith('--')) element.style.setProperty(name, String(value ?? ''));
    else if ((value ?? false) === false) element.removeAttribute(name);
    else element.setAttribute(name, String(value));
  }
  patch(element, children);
}

/**
 * Cancels a form's submission and returns its fields.
 * @param {Event} event
 */
export function submitted(event) {
  event.preventDefault();
  return new FormData(/** @type {HTMLFormElement} */ (event.target));
}
