// The panels of the page. Each is a function of the state in console.js.

import { badge, card, count, duration, empty, h, number, sum, table } from "./dom.js";
import { byUrgency, health } from "./graph.js";

const PHASES = ["idle", "arming", "armed", "switching", "switched", "finishing", "finished"];
const TONES = { critical: "bad", warning: "warn", info: "idle" };
const CHART = { width: 560, height: 96, minSpanMs: 35000 };

const action = (name, value) => ({ "data-action": name, "data-value": value });
const matches = (state, ...texts) => texts.some((text) => text?.toLowerCase().includes(state.search));
const consumerName = (name) => name.replace("EVENTS/", "").replace("_", ".");
const dateTime = (time) => (time ? new Date(time).toLocaleString("en-GB") : "–");

/** Returns the start of a long list, and the button that shows the rest. */
function fold(state, key, items, limit) {
  if (items.length <= limit) return [items, null];
  const isOpen = state.expanded.has(key);
  const button = h("button.more", action("toggle", key), isOpen ? "Show fewer" : `Show all ${number(items.length)}`);
  return [isOpen ? items : items.slice(0, limit), button];
}

/** Sets the `commands` in a message in the style of code. */
const prose = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));

export function notice(tone, title, message, hints = []) {
  return h(`section.notice.${tone}`, h("h2", title), h("p", message), hints.map((it) => h("p.muted", prose(it))));
}

export function tiles(state, status) {
  const { consumers, history, snapshot } = state;
  const tile = (label, value, detail, tone = "") =>
    h("div.tile", h("span.muted", label), h(`strong.${tone}`, value), h("span.muted", detail));
  const total = (key) => sum(consumers.map((it) => it[key]));
  // During a cutover, both brokers deliver.
  const { source, target } = history.at(-1);
  const both = (key) => sum([source?.[key], target?.[key]]);
  const oldest = Math.max(0, ...consumers.map((it) => it.oldest_unsettled_seconds));
  const subscribed = consumers.filter((it) => it.has_subscriber).length;
  const dead = status.dead_letters.count;
  const used = status.streams.find((it) => it.stream === "EVENTS")?.bytes_percent;
  const rate = snapshot.cutover ? both("rate") : total("rate");
  return h("section.tiles",
    tile("Deliveries", number(rate), total("deliveries") == null ? "not reported" : "per second"),
    tile("Backlog", number(both("backlog")), oldest > 0 ? `oldest event ${duration(oldest)}` : "not yet handled"),
    tile("Consumers", number(consumers.length), `${number(subscribed)} subscribed`),
    tile("Dead letters", number(dead), dead > 0 ? h("button.link", action("read", ""), "Inspect") : "stored", dead > 0 ? "bad" : ""),
    tile("Event storage", used == null ? "–" : `${used}%`, used == null ? "not reported" : "of its limit"));
}

export function alarms(state, status) {
  const notes = [status.certificate];
  if (status.unapplied) notes.push("the mesh files have changed; run `mesh apply`");
  const all = [...status.alarms, ...notes.filter(Boolean).map((message) => ({ severity: "info", message }))];
  if (all.length === 0) return null;
  const [shown, more] = fold(state, "alarms", all, 3);
  const row = ({ severity, message, hint }) =>
    h("p", badge(TONES[severity], severity), " ", prose(message), hint && h("span.muted", " — ", prose(hint)));
  const warnings = all.filter((it) => it.severity !== "info").length;
  const title = warnings > 0 ? count(warnings, "warning") : count(all.length, "note");
  // The most severe one comes first.
  return h(`section.notice.${TONES[all[0].severity]}`, h("h2", title), shown.map(row), more);
}

export function traffic({ history }) {
  const now = history.at(-1).bus;
  const figure = (key, title, unit) => h("figure.bus",
    h("figcaption", h("b", title), h("span.legend", h("b", number(now[key])), unit)),
    plot(history, "bus", ["bus"], key));
  return card("traffic", "Traffic", h("span.muted", "since this page was opened"),
    h("div.charts", figure("rate", "Published", "events/s"), figure("backlog", "Backlog", "events")));
}

export function servers({ server, members, replication, broker, alarms }) {
  // Someone else's cluster reveals its members only as leaders and lagging replicas.
  const names = Object.keys({ ...replication?.leaders, ...replication?.lagging });
  const all = members ?? (names.length > 0 ? names.map((name) => ({ name })) : [server ?? {}]);
  const row = ({ name, state, varz, disk }) => {
    const isFailing = alarms.some((it) => it.kind === "server" && (!name || it.object === name));
    return [
      name ?? varz?.server_name ?? broker,
      isFailing ? badge("bad", state === "unreachable" ? state : "unhealthy") : badge("good", "up"),
      varz?.version ?? "–",
      replication?.leaders[name]?.join(", ") ?? "–",
      varz?.uptime ?? "–",
      number(varz?.connections),
      disk ? `${number(disk.free / 2 ** 30)} GiB` : "–",
    ];
  };
  const columns = { Server: "", State: "", Version: "", "Leader of": "", Uptime: "number", Connections: "number", "Free disk": "number" };
  return card("servers", "Servers", null, table(columns, all.map(row)));
}

export function cutover(state) {
  const { phase, caption, cutover: reading } = state.snapshot;
  const status = reading?.Ok;
  const phases = PHASES.includes(phase) ? PHASES : [phase];
  const step = (name, index) => {
    const progress = name === phase ? "current" : index < phases.indexOf(phase) ? "done" : "";
    return h(`li.${progress}`, name.replace("-", " "));
  };
  // An unreachable broker is also among the conditions.
  const findings = [...(status?.waiting_for ?? []), ...(status?.warnings ?? [])];
  const [shown, more] = fold(state, "findings", findings, 4);
  const users = Map.groupBy(status?.users ?? [], (it) => it.state.replace("-", " "));
  const connections = [...users].map(([name, list]) => `${list.length} ${name}`).join(", ");
  const isDown = (side) => status?.errors.some((it) => it.code === `${side}-unreachable`);
  const next = status?.next && ["Next: ", h("code", `mesh cutover ${status.next}`)];
  return card("cutover", "Cutover", h("ol.steps", phases.map(step)),
    h("div.charts",
      chart(state.history, "source", "RabbitMQ", isDown("source")),
      chart(state.history, "target", "NATS", isDown("target"))),
    h("div.findings",
      reading?.Err && h("p.bad", reading.Err.error),
      caption ? h("p", caption[0].toUpperCase() + caption.slice(1), ".") : [
        status && h("p", next, h("span.muted", next && " · ", `Users: ${connections}`)),
        shown.map((it) => h("p.muted", prose(it.message))),
        more,
      ]));
}

/** Draws a broker's deliveries and backlog. Both brokers have the same scale. */
function chart(history, side, name, isDown) {
  const now = history.at(-1)[side];
  const figures = now
    ? h("span.legend", h("i.rate"), h("b", number(now.rate)), "deliveries/s", h("i.backlog"), h("b", number(now.backlog)), "backlog")
    : h("span.legend", isDown ? badge("bad", "unreachable") : "not in use");
  return h(`figure.${side}`,
    h("figcaption", h("b", name), h("span.muted", side), figures),
    plot(history, side, ["source", "target"], "rate", "backlog"));
}

/** Draws the figure `main` of `side`, and any `dotted` one, scaled to fit `sides`. A time without a reading is a gap. */
function plot(history, side, sides, main, dotted) {
  const { width, height } = CHART;
  const start = history[0].time;
  const span = Math.max(CHART.minSpanMs, history.at(-1).time - start);
  const x = (point) => (((point.time - start) / span) * width).toFixed(1);
  const peak = (key) => Math.max(0, ...history.flatMap((it) => sides.map((name) => it[name]?.[key] ?? 0)));
  const series = (key) => {
    const scale = (height - 8) / Math.max(10, peak(key));
    const runs = [[]];
    for (const point of history) {
      if (point[side]?.[key] == null) runs.push([]);
      else runs.at(-1).push([x(point), (height - 1 - point[side][key] * scale).toFixed(1)]);
    }
    return runs.filter((run) => run.length > 0);
  };
  const line = (run) => `M${run.join("L")}`;
  const area = (run) => `${line(run)}V${height}H${run[0][0]}z`;
  const changes = history.filter((point, index) => index > 0 && point.phase !== history[index - 1].phase);
  return [
    h("svg", { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none" },
      h("path.grid", { d: changes.map((it) => `M${x(it)} 0V${height}`).join("") }),
      h("path.area", { d: series(main).map(area).join("") }),
      h("path.backlog", { d: series(dotted).map(line).join("") }),
      h("path.rate", { d: series(main).map(line).join("") })),
    h("div.axis", h("span", `peak ${number(peak(main))}${main === "rate" ? "/s" : ""}`), h("span", `over ${duration(span / 1000)}`)),
  ];
}

export function consumers(state) {
  const owners = new Map();
  for (const [module, names] of Object.entries(state.snapshot.flows.modules)) {
    for (const name of names) owners.set(name, module);
  }
  const all = state.consumers.map((it) => ({ ...it, name: consumerName(it.consumer), tone: health(it)[0] }));
  const found = all.filter((it) => matches(state, it.name, owners.get(it.consumer))).sort(byUrgency);
  const [shown, more] = fold(state, "consumers", found, 10);
  const columns = {
    Consumer: "", State: "", "Deliveries/s": "number", Backlog: "number",
    "In flight": "number", "Oldest event": "number", "Dead letters": "number",
  };
  const row = (it) => [
    h("button.link", action("focus", owners.get(it.consumer) ?? ""), it.name),
    badge(...health(it)),
    [it.rate, it.pending, it.in_flight].map(number),
    duration(it.oldest_unsettled_seconds),
    number(it.dead_letters),
  ].flat();
  return card("consumers", "Consumers", null, found.length > 0 ? table(columns, shown.map(row)) : empty("No consumers."), more);
}

export function nodes(state, controller) {
  const tone = (node) => (node.is_quiet ? "bad" : { complete: "good", failed: "bad", pending: "warn" }[node.rollout] ?? "idle");
  const found = controller.nodes.filter((it) => matches(state, it.name, ...it.modules.map((module) => module.name)));
  const [shown, more] = fold(state, "nodes", found.map((it) => ({ ...it, tone: tone(it) })).sort(byUrgency), 10);
  const modules = (node) => {
    const byState = Map.groupBy(node.modules, (it) => it.state ?? (it.is_managed ? "not started" : "no [run]"));
    const describe = ([name, list]) => `${list.length > 3 ? count(list.length, "module") : list.map((it) => `${it.name} ${it.version ?? it.desired_version}`).join(", ")} (${name})`;
    return (node.is_quiet ? "last reported: " : "") + [...byState].map(describe).join("; ");
  };
  const row = (it) => [
    it.name,
    badge(it.tone, it.is_quiet ? "quiet" : it.rollout.replace("-", " ")),
    [modules(it), it.detail && h("div.muted", prose(it.detail))],
    it.last_seen_secs == null ? "–" : `${duration(it.last_seen_secs)} ago`,
  ];
  const columns = { Node: "", State: "", Modules: "wrap", "Last seen": "number" };
  const rollouts = controller.releases.filter((it) => it.is_active);
  const aside = rollouts.map((it) => badge("warn", `${it.module} ${it.version}: ${it.updated} of ${it.online} updated`));
  return card("nodes", "Nodes", aside, found.length > 0 ? table(columns, shown.map(row)) : empty("No nodes."), more);
}

export function deadLetters(state, status) {
  const { letters } = state;
  const total = status.dead_letters.count;
  const label = letters?.isLoading ? "Reading…" : letters ? "Read again" : "Read dead letters";
  const aside = [
    letters?.time && h("span.muted", `as of ${letters.time.toLocaleTimeString("en-GB")}`),
    (total !== 0 || letters) && h("button.end", action("read", ""), label),
  ];
  const panel = (...content) => card("dead-letters", "Dead letters", aside, content);
  if (letters?.Err) return panel(h("p.empty.bad", [letters.Err.error, ...letters.Err.hints].join("; ")));
  if (!letters?.Ok) return panel(empty(total === 0 ? "No dead letters." : `${count(total, "dead letter")}. They are read only when you ask.`));

  const { groups, samples, is_partial: isPartial } = letters.Ok;
  const found = groups.filter((it) => matches(state, consumerName(it.consumer ?? ""), it.event, it.error));
  const [shown, more] = fold(state, "groups", found, 10);
  const partial = "Only some of the dead letters were read, so a group may be larger. `mesh dlq groups` counts them all.";
  return panel(
    isPartial && h("p.empty.warn", prose(partial)),
    found.length === 0 && !isPartial && empty("No dead letters."),
    shown.map((it) => group(state, it, samples[it.id] ?? [])),
    more);
}

function group(state, { id, count: size, consumer, event, reason, error, last }, samples) {
  const isOpen = state.expanded.has(id);
  const summary = h("button.summary", action("toggle", id), { "aria-expanded": isOpen },
    h("b.count", number(size)),
    h("span", h("b", event ?? "unknown event"), consumer && ` → ${consumerName(consumer)}`),
    badge("bad", reason),
    h("span.error", error),
    h("span.muted", dateTime(last)));
  const hidden = 'Errors and bodies are hidden without `inspect = "contents"` in the mesh file.';
  // The ID is hexadecimal, so no text from a message reaches the operator's shell.
  const command = `mesh dlq replay --group ${id} ${state.snapshot.options}`;
  const sample = (it) => [
    h("p.muted", `ID ${it.id} · ${dateTime(it.time)}`, it.error && ` · ${it.error}`),
    h("pre", it.body, it.omitted_bytes > 0 && h("span.muted", `… and ${count(it.omitted_bytes, "more byte")}`)),
  ];
  return h("div.group", summary, isOpen && h("div.details",
    !state.snapshot.options && h("p.muted", "To replay them, run this on the controller's machine:"),
    h("div.command", h("code", command), h("button", action("copy", command), "Copy")),
    h("p.muted", prose("For an ordered module, a replay can undo later events, so it needs `--out-of-order`.")),
    state.snapshot.has_contents ? samples.map(sample) : h("p.muted", prose(hidden))));
}
