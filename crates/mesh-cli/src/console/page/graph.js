// The event graph. A small mesh is drawn whole. A large one is a map of all its modules, and a
// drawing of the selected module between its neighbours.

import { card, count, empty, h, number, sum } from "./dom.js";

const MAX_WHOLE_GRAPH = 16;
const MAX_LABELLED_EDGES = 8;
const MAX_NEIGHBOURS = 7;
const BOX = { width: 190, height: 54 };
const COLUMN_GAP = 190;
const ROW_GAP = 14;
/** The height that an edge takes in a column that it only passes. */
const LANE = 20;
const TONES = ["bad", "warn", "good", "idle"];

/** Returns how urgent a consumer is, and why. */
export function health(consumer) {
  if (!consumer.exists) return ["bad", "missing"];
  if (consumer.paused) return ["warn", "paused"];
  if (consumer.has_subscriber === false) return [consumer.pending > 0 ? "bad" : "idle", "no subscriber"];
  if (consumer.failing) return ["bad", "failing"];
  if (consumer.oldest_unsettled_seconds >= 30) return ["warn", "behind"];
  return consumer.dead_letters > 0 ? ["warn", "dead letters"] : ["good", "subscribed"];
}

/** Orders things with a `tone`, a `pending` and a `rate` by how much attention they need. */
export function byUrgency(a, b) {
  const rank = (it) => Math.min(TONES.indexOf(it.tone), 2);
  const backlog = (it) => (rank(it) < 2 ? it.pending : 0);
  return rank(a) - rank(b) || backlog(b) - backlog(a) || a.name.localeCompare(b.name);
}

export function graph(state) {
  const { flows } = state.snapshot;
  const modules = summarise(flows, state.consumers);
  const edges = connect(flows);
  const events = flows.events.filter((it) => state.search && it.name.includes(state.search));
  const eventEnds = new Set(events.flatMap((it) => [it.provider, ...it.users]));
  const found = [...modules.values()].filter((it) => it.name.includes(state.search) || eventEnds.has(it.name));

  const isLarge = modules.size > MAX_WHOLE_GRAPH;
  // The page chooses once, so that the drawing does not jump whenever the figures change.
  if (!modules.has(state.focus) && (isLarge || state.search)) {
    const named = found.filter((it) => it.name.includes(state.search));
    const best = modules.get(state.search) ?? (named.length > 0 ? named : found).toSorted(byUrgency)[0];
    state.focus = best?.name;
  }
  const focus = modules.get(state.focus);
  const near = edges.filter((it) => it.from === focus?.name || it.to === focus?.name);

  const aside = [
    h("span.muted", `${count(modules.size, "module")}, ${count(flows.events.length, "event")}`),
    focus && !isLarge && !state.search && h("button", { "data-action": "focus", "data-value": "" }, "Show all"),
    h("span.legend", h("i.event"), "events", h("i.tool"), "tool calls"),
  ];
  if (found.length === 0) return card("graph", "Event graph", aside, empty("No module matches."));
  const limit = state.expanded.has(`module ${focus?.name}`) ? Infinity : MAX_NEIGHBOURS;
  const layout = focus ? layOutAround(focus, near, modules, limit) : layOutAll(modules, edges);
  const drawing = h("div.canvas", draw(layout, modules, focus));
  const hasNoBindings = flows.events.length === 0 && state.consumers.length > 0;
  const note = hasNoBindings && empty("RabbitMQ does not tell clients which events a queue receives.");
  return card("graph", "Event graph", aside, isLarge && map(found, near, focus), drawing, note);
}

/** Adds up the consumers of each module. */
function summarise(flows, consumers) {
  const byName = new Map(consumers.map((it) => [it.consumer, it]));
  const toModule = ([name, names]) => {
    const own = names.map((it) => byName.get(it)).filter(Boolean);
    const conditions = own.map(health).sort(([a], [b]) => TONES.indexOf(a) - TONES.indexOf(b));
    const [tone, condition] = conditions[0] ?? ["idle", null];
    const total = (key) => sum(own.map((it) => it[key]));
    // The deliveries of a failing module are retries, and would make it look like the busiest.
    const rate = condition === "failing" ? null : total("rate");
    return [name, { name, tone, condition, rate, pending: total("pending") }];
  };
  return new Map(Object.entries(flows.modules).map(toModule));
}

/** Returns one edge for each pair of modules and kind of message, in the messages' direction. */
function connect({ events, tools }) {
  const edges = new Map();
  const add = (kind, from, to, name) => {
    const key = `${kind} ${from} ${to}`;
    if (!from || !to || from === to) return;
    if (!edges.has(key)) edges.set(key, { kind, from, to, names: [] });
    edges.get(key).names.push(name);
  };
  for (const it of events) for (const user of it.users) add("event", it.provider, user, it.name);
  for (const it of tools) for (const user of it.users) add("tool", user, it.provider, it.name);
  return [...edges.values()];
}

function map(modules, near, focus) {
  const neighbours = new Set(near.flatMap((it) => [it.from, it.to]));
  const chip = ({ name, tone, pending }) => {
    const relation = name === focus.name ? "selected" : neighbours.has(name) ? "near" : "";
    const backlog = pending > 0 && tone !== "good" && h("b", number(pending));
    return h(`button.chip.${tone}.${relation}`, { "data-action": "focus", "data-value": name }, name, backlog);
  };
  return h("div.map", modules.toSorted(byUrgency).map(chip));
}

// A layout is columns of slots, and routes that lead each edge through one slot in each column.
// A slot has the `name` of a module, or a `note`, or is an empty lane.

function layOutAround(focus, near, modules, limit) {
  const centre = { name: focus.name };
  const routes = [];
  const side = (end) => {
    const edges = near.filter((it) => it[end] !== focus.name);
    edges.sort((a, b) => byUrgency(modules.get(a[end]), modules.get(b[end])));
    const slots = edges.slice(0, limit).map((edge) => {
      const slot = { name: edge[end] };
      routes.push({ edge, slots: end === "from" ? [slot, centre] : [centre, slot], labelEnd: end });
      return slot;
    });
    const hidden = edges.length - slots.length;
    return hidden > 0 ? [...slots, { note: `Show ${hidden} more` }] : slots;
  };
  return { columns: [side("from"), [centre], side("to")].filter((it) => it.length > 0), routes };
}

function layOutAll(modules, edges) {
  // Each module goes one column after its furthest sender. An edge that closes a cycle is ignored.
  const depths = new Map();
  const depth = (name) => {
    if (!depths.has(name)) {
      depths.set(name, -1);
      const senders = edges.filter((it) => it.to === name);
      depths.set(name, Math.max(-1, ...senders.map((it) => depth(it.from))) + 1);
    }
    return depths.get(name);
  };
  const columns = [];
  const place = (column, slot) => {
    (columns[column] ??= []).push(slot);
    return slot;
  };
  const boxes = new Map([...modules.keys()].map((name) => [name, place(depth(name), { name, before: [] })]));
  const routes = edges.map((edge) => {
    const isReversed = depth(edge.from) > depth(edge.to);
    const [left, right] = isReversed ? [edge.to, edge.from] : [edge.from, edge.to];
    const slots = [boxes.get(left)];
    for (let column = depth(left) + 1; column < depth(right); column++) {
      slots.push(place(column, { before: [slots.at(-1)] }));
    }
    boxes.get(right).before.push(slots.at(-1));
    return { edge, slots: [...slots, boxes.get(right)], isReversed };
  });
  // A label goes where its edge is alone. In a crowded graph, selecting a module shows them.
  for (const route of edges.length <= MAX_LABELLED_EDGES ? routes : []) {
    const others = routes.filter((it) => it !== route);
    if (!others.some((it) => it.slots.indexOf(route.slots[1]) > 0)) route.labelEnd = "to";
    else if (!others.some((it) => it.slots[0] === route.slots[0])) route.labelEnd = "from";
  }
  // Placing each slot near its predecessors avoids most crossings.
  const pull = (slot) => sum(slot.before.map((it) => it.row)) / slot.before.length || 0;
  for (const column of columns) {
    column.sort((a, b) => pull(a) - pull(b)).forEach((slot, row) => (slot.row = row));
  }
  return { columns, routes };
}

function draw({ columns, routes }, modules, focus) {
  const gap = routes.some((it) => it.labelEnd) ? COLUMN_GAP : COLUMN_GAP / 3;
  const size = (slot) => (slot.name ? BOX.height : LANE) + ROW_GAP;
  const heights = columns.map((column) => sum(column.map(size)));
  const height = Math.max(...heights);
  const width = columns.length * (BOX.width + gap) - gap + 4;
  columns.forEach((column, index) => {
    let top = (height - heights[index]) / 2;
    for (const slot of column) {
      Object.assign(slot, { x: 2 + index * (BOX.width + gap), y: top + size(slot) / 2 });
      top += size(slot);
    }
  });
  const slots = columns.flat();
  const expand = { "data-action": "toggle", "data-value": `module ${focus?.name}` };
  return h("svg", { width, height },
    routes.map(drawEdge),
    slots.map((it) => it.name && drawModule(it, modules.get(it.name), focus)),
    slots.map((it) => it.note && h("text.link", expand, { x: it.x + 14, y: it.y + 4 }, it.note)));
}

const shorten = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

function drawEdge({ edge, slots, isReversed, labelEnd }) {
  const [first, last] = [slots[0], slots.at(-1)];
  const start = first.x + BOX.width;
  let path = `M${start} ${first.y}`;
  slots.slice(1).forEach((slot, index) => {
    const from = slots[index];
    // The edge runs straight under its label, and bends in the remaining space.
    const straight = labelEnd && index === 0 ? COLUMN_GAP - 60 : 0;
    const left = from.x + BOX.width + (labelEnd === "from" ? straight : 0);
    const right = slot.x - (labelEnd === "to" ? straight : 0);
    const middle = (left + right) / 2;
    path += `H${left}C${middle} ${from.y} ${middle} ${slot.y} ${right} ${slot.y}H${slot.x}`;
  });
  const arrow = isReversed ? `M${start} ${first.y}l8 -4v8z` : `M${last.x} ${last.y}l-8 -4v8z`;
  const position = labelEnd === "from"
    ? { x: start + 10, y: first.y - 7 }
    : { x: slots[1].x - 12, y: slots[1].y - 7, "text-anchor": "end" };
  const name = shorten(edge.names[0].replace(/^[^.]*\./, ""), 16);
  const label = edge.names.length > 1 ? `${name} +${edge.names.length - 1}` : name;
  return h(`g.edge.${edge.kind}`,
    h("title", edge.names.join("\n")),
    h("path.line", { d: path }),
    h("path.arrow", { d: arrow }),
    labelEnd && h("text.small", position, label));
}

function drawModule({ x, y }, module, focus) {
  const { name, tone, condition, rate, pending } = module;
  const speed = rate == null ? "" : `${number(rate)}/s · `;
  const figures = condition ? `${speed}backlog ${number(pending)}` : "consumes no events";
  const transform = `translate(${x} ${y - BOX.height / 2})`;
  return h(`g.module.${tone}.${module === focus ? "selected" : ""}`,
    { transform, "data-action": "focus", "data-value": name },
    h("title", condition ? `${name}: ${condition}` : name),
    h("rect", { ...BOX, rx: 9 }),
    h("circle", { cx: 18, cy: 19, r: 4 }),
    h("text.name", { x: 30, y: 23 }, shorten(name, 19)),
    h("text.small", { x: 14, y: 42 }, figures));
}
