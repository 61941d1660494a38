// Checks the caller's options, which JavaScript would otherwise ignore if they are misspelt.

"use strict";

const { MeshError } = require("./errors.js");
const { inspect } = require("./json.js");

/** Node.js fires a longer timer at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;

const CONNECT_OPTIONS = ["wait", "concurrency", "publishTimeoutMs", "graceMs", "endpoints", "postgres", "env"];
const PUBLISH_OPTIONS = ["id", "schema", "headers", "context"];
const OUTBOX_OPTIONS = ["key", "delayMs", "at", ...PUBLISH_OPTIONS];
const REQUEST_OPTIONS = ["timeoutMs", "headers", "context"];

/**
 * Returns the options, unless one is unknown or would not reach the runtime unchanged. The runtime checks the rest.
 *
 * @template {object} T
 * @param {T | undefined} options
 * @param {string[]} known
 * @returns {Partial<T>}
 */
function checkOptions(options, known) {
  if (options === undefined) return {};
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new MeshError("invalid", "the options are not an object");
  }
  for (const [name, value] of Object.entries(options)) {
    if (!known.includes(name)) {
      throw new MeshError("invalid", `unknown option \`${name}\`; the options are: ${known.join(", ") || "none"}`);
    }
    if (name.endsWith("Ms")) millis(value);
    else if (inspect(value ?? null, `the option \`${name}\``).hasLargeInteger) {
      throw new MeshError("invalid", `the option \`${name}\` has a large integer; pass a string instead`);
    }
  }
  return options;
}

/**
 * Rounds a duration up to an integer that the runtime accepts.
 *
 * @template {number | undefined} T
 * @param {T} duration
 */
function millis(duration) {
  if (duration === undefined) return duration;
  if (typeof duration !== "number" || Number.isNaN(duration)) {
    throw new MeshError("invalid", `expected a duration as a number of milliseconds, but got ${String(duration)}`);
  }
  return Math.ceil(Math.min(Math.max(duration, 0), MAX_TIMER_MS));
}

module.exports = { CONNECT_OPTIONS, checkOptions, millis, OUTBOX_OPTIONS, PUBLISH_OPTIONS, REQUEST_OPTIONS };
