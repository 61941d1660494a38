// SQL that an application runs in its own transactions, with its own driver.

"use strict";

const { types } = require("node:util");

const { MeshError } = require("./errors.js");

/** @import * as api from "../index.js" */

/** @param {api.ConnectOptions} options */
function requirePostgres({ postgres }) {
  if (postgres !== undefined && postgres !== null) return;
  const reason = "the outbox, the inbox and delayed events are kept in PostgreSQL";
  throw new MeshError("invalid", `${reason}; give the service the option \`postgres\``);
}

/**
 * Returns the parameters that `outbox.publish` has in addition to those of `publish`.
 *
 * @param {Partial<api.OutboxOptions>} options
 */
function outboxParams({ key, at, delayMs }) {
  if (!["string", "number", "bigint"].includes(typeof key)) {
    throw new MeshError("invalid", "the outbox needs a `key`, which is a string or a number");
  }
  if (at !== undefined && !(types.isDate(at) && Number.isFinite(at.getTime()))) {
    throw new MeshError("invalid", "`at` must be a valid Date");
  }
  return {
    key: String(key),
    atMs: at && longMillis(at.getTime()),
    delayMs: delayMs === undefined ? undefined : longMillis(delayMs),
  };
}

/**
 * Rounds up, so that no event is early.
 *
 * @param {number} duration
 */
function longMillis(duration) {
  if (typeof duration !== "number" || !Number.isSafeInteger(Math.ceil(duration))) {
    throw new MeshError("invalid", `expected a finite number of milliseconds, but got ${String(duration)}`);
  }
  return Math.max(Math.ceil(duration), 0);
}

/**
 * @param {{ sql: string, parameters: (string | null)[] }} result
 * @returns {api.Statement}
 */
function toStatement({ sql, parameters }) {
  return { text: sql, values: parameters };
}

/**
 * @param {any} events
 * @returns {api.Statement}
 */
function inboxStatement(events) {
  const tickets = [events].flat().map((event) => event?.inboxTicket);
  if (!tickets.every((ticket) => typeof ticket === "string")) {
    throw new MeshError("invalid", "the inbox needs the handler's event, which is its second parameter");
  }
  const text = "SELECT _mesh.inbox(ticket) AS first FROM string_to_table($1, ',') AS ticket";
  return { text, values: [tickets.join(",")] };
}

module.exports = { inboxStatement, longMillis, outboxParams, requirePostgres, toStatement };
