// Polls the console's server, derives rates from its counters, and renders the page.

import { badge, h, sum, update } from "./dom.js";
import { graph } from "./graph.js";
import { alarms, consumers, cutover, deadLetters, nodes, notice, servers, tiles, traffic } from "./panels.js";

const PAUSE_MS = 1000;
/** How late a reading may be before its predecessor's figures are hidden. */
const PATIENCE_MS = 4000;
/** RabbitMQ updates its counters this often, so an unchanged one does not yet mean an idle queue. */
const RABBITMQ_INTERVAL_MS = 5000;
const RABBITMQ_LAG_MS = RABBITMQ_INTERVAL_MS + 2000;
const MAX_HISTORY = 600;

const state = {
  snapshot: null,
  /** Why there is no current snapshot, as the arguments of `notice`. */
  problem: ["", "Connecting", "Reading the bus…"],
  consumers: [],
  /** The totals since the page was opened, for the charts. */
  history: [],
  hasSeenCutover: false,
  /** The last reading of the dead letters, which are read only on request. */
  letters: null,
  search: "",
  focus: null,
  expanded: new Set(),
};

let counters = new Map();
let watchdog;

async function request(path) {
  const response = await fetch(path, { headers: { Authorization: `Bearer ${location.hash.slice(1)}` } });
  if (!response.ok) throw Object.assign(new Error(response.statusText), { code: response.status });
  return response.json();
}

async function poll() {
  const start = performance.now();
  const reading = await request("api/snapshot").catch((error) => error);
  clearTimeout(watchdog);
  setTimeout(poll, PAUSE_MS);
  if (reading.code === 401) return lose("bad", "Wrong token", "Open the whole URL that the console printed.");
  if (reading instanceof Error) return lose("bad", "Console stopped", "Start it again, and open the new URL.");

  // A frozen broker or console produces no error for a long time.
  if (reading.status.Ok) {
    const limit = PAUSE_MS + PATIENCE_MS + 2 * Math.min(performance.now() - start, PATIENCE_MS);
    watchdog = setTimeout(lose, limit, "warn", "No answer", "The broker or the console is not responding.");
  }
  accept(reading);
  render();
}

/** Forgets the figures, so that they cannot be mistaken for current ones. */
function lose(...problem) {
  Object.assign(state, { snapshot: null, letters: null, problem });
  counters = new Map();
  record({ phase: state.history.at(-1)?.phase });
  render();
}

function accept(snapshot) {
  // The demo repeats its last frame, and the controller a recent reading.
  const isRepeated = snapshot.time === state.snapshot?.time;
  Object.assign(state, { snapshot, problem: null });
  if (isRepeated) return;

  const { time, phase } = snapshot;
  const status = snapshot.status.Ok;
  const isOnAmqp = /rabbit|lavin/i.test(status?.broker ?? "");
  const previous = counters;
  counters = new Map();
  const rate = (key, value, lag) => {
    if (value == null) return null;
    counters.set(key, advance(previous.get(key), value, time, lag));
    return counters.get(key).rate;
  };

  const side = ["switching", "switched", "finishing", "finished"].includes(phase) ? "target" : "source";
  const lag = isOnAmqp ? RABBITMQ_LAG_MS : 0;
  const events = (status?.consumers ?? []).filter((it) => it.consumer.startsWith("EVENTS/"));
  state.consumers = events.map((it) => ({ ...it, rate: rate(`${side} ${it.consumer}`, it.deliveries, lag) }));
  if (!status) state.letters = null;

  // Before and after a cutover, the only broker's totals continue its chart.
  const total = (key) => sum(events.map((it) => it[key]));
  const own = status && { backlog: total("pending"), deliveries: total("deliveries") };
  const loads = snapshot.cutover?.Ok ?? { [side]: own };
  const point = (key, lag) => loads[key] && { ...loads[key], rate: rate(key, loads[key].deliveries, lag) };
  const sourceLag = snapshot.caption ? 0 : RABBITMQ_LAG_MS;
  const [source, target] = [point("source", sourceLag), point("target", 0)];
  const published = status?.streams.find((it) => it.stream === "EVENTS")?.published;
  const bus = status && { rate: rate(`${side} published`, published, lag), backlog: sum([source?.backlog, target?.backlog]) };
  record({ phase, source, target, bus });
  state.hasSeenCutover ||= snapshot.cutover != null;
}

/** Adds a point to the history. If that is full, the point with the closest neighbours makes room. */
function record(point) {
  const { history } = state;
  history.push({ ...point, time: performance.now() });
  if (history.length <= MAX_HISTORY) return;
  const gaps = history.slice(2).map((next, index) => next.time - history[index].time);
  history.splice(gaps.indexOf(Math.min(...gaps)) + 1, 1);
}

/** Returns a counter's next state. Its rate is measured from one change to the next. */
function advance(last, value, time, lag) {
  const isReset = !last || value < last.value;
  if (isReset) return { value, time, rate: null, isAligned: lag === 0 };
  const elapsed = time - last.time;
  if (value === last.value) return elapsed > lag ? { value, time, rate: 0, isAligned: lag === 0 } : last;
  // The first change of a lagging counter covers events from before the measurement began.
  const period = last.isAligned ? elapsed : Math.max(elapsed, RABBITMQ_INTERVAL_MS);
  return { value, time, rate: (1000 * (value - last.value)) / period, isAligned: true };
}

function render() {
  const { snapshot, problem } = state;
  const status = snapshot?.status.Ok;
  const failure = snapshot?.status.Err;
  const trouble = failure ? ["bad", snapshot.options ? "Bus unavailable" : "No status", failure.error, failure.hints] : problem;
  if (snapshot) {
    document.title = `${snapshot.name} · mesh`;
    update(document.querySelector("#name"), h("b", snapshot.name), h("span.muted", status?.broker));
  }
  const [tone, title] = trouble ?? (snapshot?.has_ended ? ["idle", "Ended"] : ["good", "Live"]);
  update(document.querySelector("#state"), badge(tone, title));

  // Each panel keeps its position, whether or not the others are shown.
  const panels = [
    trouble && notice(...trouble),
    status && tiles(state, status),
    status && alarms(state, status),
    snapshot && state.hasSeenCutover && cutover(state),
    status && graph(state),
    status && traffic(state),
    status && consumers(state),
    status && deadLetters(state, status),
    status?.controller && nodes(state, status.controller),
    status && servers(status),
  ];
  update(document.querySelector("main"), panels.map((panel) => h("div", panel)));
}

/** What a click does, by the `data-action` of its element. */
const actions = {
  focus(module) {
    state.focus = module || null;
    document.querySelector("#graph").scrollIntoView({ block: "nearest" });
  },
  toggle(key) {
    if (!state.expanded.delete(key)) state.expanded.add(key);
  },
  copy: (text) => navigator.clipboard.writeText(text),
  async read() {
    if (state.letters?.isLoading) return;
    state.letters = { isLoading: true };
    document.querySelector("#dead-letters").scrollIntoView({ block: "center" });
    const failed = (error) => ({ Err: { error: error.message, hints: [] } });
    state.letters = { ...(await request("api/dead-letters").catch(failed)), time: new Date() };
    render();
  },
};

document.addEventListener("click", ({ target }) => {
  const { action, value } = target.closest("[data-action]")?.dataset ?? {};
  if (!action) return;
  actions[action](value);
  render();
});
document.querySelector("#search").addEventListener("input", ({ target }) => {
  Object.assign(state, { search: target.value.trim().toLowerCase(), focus: null });
  render();
});
render();
poll();
