// Converts between JSON text and values, without the silent changes of `JSON.parse` and `JSON.stringify`.
//
// A reviver or a replacer makes those two several times as slow, so only a payload with an integer beyond ±(2⁵³ − 1)
// gets one.

"use strict";

const { MeshError } = require("./errors.js");

// npm only warns about `engines`, and without this feature large integers would be rounded.
if (!JSON.rawJSON) throw new Error(`meshbus needs Node.js 26 or newer, but this is ${process.version}`);

/** The limit of the protocol. */
const MAX_DEPTH = 128;
/** Matches each integer that may be unsafe, and rarely text in a string. */
const LONG_INTEGER = /(?<![\d."])\d{16}/;

class RawJson {
  /** @param {string} text */
  constructor(text) {
    this.text = text;
  }
}

/**
 * Parses a payload. An integer that a number cannot hold safely becomes a bigint.
 *
 * @param {string} text
 * @returns {any}
 */
function decode(text) {
  return JSON.parse(text, LONG_INTEGER.test(text) ? readLargeInteger : undefined);
}

/** @type {(key: string, value: unknown, context?: { source?: string }) => unknown} */
function readLargeInteger(_key, value, { source = "" } = {}) {
  return !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? BigInt(source) : value;
}

/**
 * Serialises a payload, or refuses it.
 *
 * @param {unknown} value
 * @returns {string}
 */
function encode(value) {
  if (value instanceof RawJson) return value.text;
  const { hasLargeInteger } = inspect(value ?? null, "the payload");
  return JSON.stringify(value ?? null, hasLargeInteger ? writeLargeInteger : undefined);
}

/** @type {(this: any, key: string, converted: any) => unknown} */
function writeLargeInteger(key, converted) {
  // Many programs define `BigInt.prototype.toJSON`, which would turn the integer into a string.
  const value = typeof this[key] === "bigint" ? this[key] : converted;
  if (typeof value === "bigint") return JSON.rawJSON(String(value));
  // Such a number may have been rounded already. With an exponent, no receiver takes it for an exact integer.
  return isUnsafeInteger(value) ? JSON.rawJSON(value.toExponential()) : value;
}

/** @param {unknown} value */
function isUnsafeInteger(value) {
  return Number.isInteger(value) && !Number.isSafeInteger(value);
}

/**
 * Most of a payload passes this test, which is much quicker than a visit.
 *
 * @param {unknown} value
 */
function isOrdinaryScalar(value) {
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  return typeof value === "string" || typeof value === "boolean";
}

/**
 * Checks that JSON can hold a value, and reports whether it contains a bigint or an unsafe integer.
 *
 * @param {unknown} root
 * @param {string} name What the error calls the value.
 */
function inspect(root, name) {
  let hasLargeInteger = false;

  /** @type {(given: any, key: string | number, depth: number) => void} */
  function visit(given, key, depth) {
    const hasConversion =
      typeof given === "object" && typeof given?.toJSON === "function" && !ArrayBuffer.isView(given);
    const value = hasConversion ? given.toJSON() : given;
    const lost = value === null && given instanceof Date ? "invalid Date" : lostType(value);
    if (lost) throw new Error(`JSON has no ${lost}${depth > 0 ? `, at the key ${JSON.stringify(key)}` : ""}`);
    hasLargeInteger ||= typeof value === "bigint" || isUnsafeInteger(value);
    if (typeof value !== "object" || value === null) return;

    if (depth === MAX_DEPTH) throw new Error(`it is circular, or nested deeper than ${MAX_DEPTH}`);
    if (Array.isArray(value)) {
      for (let index = 0; index < value.length; index++) {
        if (!isOrdinaryScalar(value[index])) visit(value[index], index, depth + 1);
      }
      return;
    }
    for (const key in value) {
      const member = value[key];
      // An undefined property is the same as an absent one.
      if (isOrdinaryScalar(member) || member === undefined) continue;
      if (Object.hasOwn(value, key)) visit(member, key, depth + 1);
    }
  }

  try {
    visit(root, "", 0);
  } catch (error) {
    throw new MeshError("invalid", `cannot serialise ${name}: ${error instanceof Error ? error.message : error}`);
  }
  return { hasLargeInteger };
}

/**
 * Names the type of a value that `JSON.stringify` would drop, or turn into `null` or an object without its content.
 *
 * @param {any} value
 */
function lostType(value) {
  const type = typeof value;
  if (type === "number") return Number.isFinite(value) ? undefined : String(value);
  if (type === "undefined" || type === "function" || type === "symbol") return type;
  if (type !== "object" || value === null || Array.isArray(value)) return undefined;
  // These tests also work for an object of another realm, such as Jest's.
  const prototype = Object.getPrototypeOf(value);
  if (prototype === null || Object.getPrototypeOf(prototype) === null) return undefined;
  const isOrdinary = Object.prototype.toString.call(value) === "[object Object]" && !(value instanceof RawJson);
  // An instance without properties keeps its content in private fields.
  return isOrdinary && Object.keys(value).length > 0 ? undefined : value.constructor?.name || "such object";
}

module.exports = { decode, encode, inspect, RawJson };
