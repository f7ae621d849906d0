// Builds and updates elements. Strings only ever become text nodes or attribute values, never markup.

/** @typedef {Node | string | false | null | undefined} Child */

/**
 * @param {string} selector A tag and its classes, such as `span.badge.good`.
 * @param {{onclick?: () => void, fill?: number, [attribute: string]: unknown}} [properties] `fill` is 0 to 1.
 * @param {...Child} children
 */
export function h(selector, { onclick, fill, ...attributes } = {}, ...children) {
  const [tag, ...classes] = selector.split(".").filter(Boolean);
  const element = document.createElement(tag);
  element.classList.add(...classes);
  element.onclick = onclick ?? null;
  if (fill !== undefined) element.style.setProperty("--fill", `${(fill * 100).toFixed(1)}%`);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const child of children) if (child) element.append(child);
  return element;
}

/**
 * Scrolls a new result or error into view.
 * @param {Element | null | undefined} element
 */
export const reveal = (element) => element?.scrollIntoView({ block: "nearest" });

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} id */
export const input = (id) => /** @type {HTMLInputElement} */ (byId(id));

/** @param {Node} node */
const identity = (node) => `${node.nodeName} ${node instanceof HTMLElement && node.dataset.key}`;

/**
 * Replaces the children of `parent`, reusing elements so that focus, selection and scrolling survive a refresh.
 * An element is reused only for the same `data-key`, so a focused button never comes to mean another row.
 * @param {HTMLElement} parent
 * @param {...Child} children
 */
export function update(parent, ...children) {
  const unused = [...parent.childNodes];
  const next = children.flatMap((child) => {
    if (!child) return [];
    const node = typeof child === "string" ? new Text(child) : child;
    const index = unused.findIndex((old) => identity(old) === identity(node));
    return index < 0 ? node : copyInto(unused.splice(index, 1)[0], node);
  });
  for (const node of unused) node.remove();
  next.forEach((node, index) => {
    const present = parent.childNodes[index] ?? null;
    if (present === node) return;
    const focused = document.activeElement;
    parent.insertBefore(node, present);
    if (focused instanceof HTMLElement && node.contains(focused)) focused.focus({ preventScroll: true });
  });
}

/**
 * @param {Node} old
 * @param {Node} node
 */
function copyInto(old, node) {
  if (old instanceof HTMLElement && node instanceof HTMLElement) {
    for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of node.attributes) {
      if (old.getAttribute(name) === value) continue;
      // The content security policy forbids setting `style` as an attribute.
      if (name === "style") old.style.cssText = value;
      else old.setAttribute(name, value);
    }
    old.onclick = node.onclick;
    update(old, ...node.childNodes);
  } else if (old.nodeValue !== node.nodeValue) {
    old.nodeValue = node.nodeValue;
  }
  return old;
}
