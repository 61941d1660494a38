// Builds and updates the document. Strings only ever become text nodes or attribute values.

const SVG_TAGS = new Set(["svg", "g", "path", "rect", "circle", "text", "title"]);

/** Creates an element, such as `h("td.number", {title: "x"}, "7")`. Skips `null` and `false`. */
export function h(selector, ...content) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  for (const item of content.flat(Infinity)) {
    if (item?.constructor === Object) {
      for (const [name, value] of Object.entries(item)) element.setAttribute(name, value);
    } else if (item != null && item !== false) {
      element.append(item instanceof Node ? item : visible(String(item)));
    }
  }
  return element;
}

/** Escapes the characters that are invisible or that reorder the text around them. */
function visible(text) {
  return text.replace(/(?![\n\t])[\p{Cc}\p{Cf}]/gu, (c) => `\\u{${c.codePointAt(0).toString(16)}}`);
}

/** Changes only what differs, so that a refresh keeps the selection, focus and scroll positions. */
export function update(element, ...content) {
  patchChildren(element, h("div", ...content));
}

function patchChildren(element, model) {
  const wanted = [...model.childNodes];
  while (element.childNodes.length > wanted.length) element.lastChild.remove();
  wanted.forEach((node, index) => {
    const old = element.childNodes[index];
    if (!old) element.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.nodeName !== node.nodeName || node instanceof Text) old.replaceWith(node);
    else {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) old.setAttribute(name, value);
      patchChildren(old, node);
    }
  });
}

const whole = new Intl.NumberFormat("en-GB", { maximumFractionDigits: 0 });

/** Formats a figure. A dash stands for one that the broker does not report. */
export function number(value) {
  if (value == null) return "–";
  return value < 10 && !Number.isInteger(value) ? value.toFixed(1) : whole.format(value);
}

export function duration(seconds) {
  if (seconds == null) return "–";
  const [unit, size] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, it]) => seconds >= 2 * it) ?? ["s", 1];
  return `${Math.round(seconds / size)} ${unit}`;
}

export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** Adds up the known values. Returns `null` if there are none. */
export function sum(values) {
  const known = values.filter((value) => value != null);
  return known.length > 0 ? known.reduce((total, value) => total + value) : null;
}

export function card(id, title, aside, ...content) {
  return h("section.card", { id }, h("div.heading", h("h2", title), aside), content);
}

/** `columns` maps each heading to the class of its cells. */
export function table(columns, rows) {
  const classes = Object.values(columns);
  const headings = Object.keys(columns).map((name, index) => h(`th.${classes[index]}`, name));
  const toRow = (cells) => h("tr", cells.map((cell, index) => h(`td.${classes[index]}`, cell)));
  return h("div.scroll", h("table", h("thead", h("tr", headings)), h("tbody", rows.map(toRow))));
}

export const badge = (tone, text) => h(`span.badge.${tone}`, text);
export const empty = (text) => h("p.empty", text);
