// index.d.ts documents these classes.

"use strict";

class MeshError extends Error {
  /** @override */
  name = "MeshError";

  /**
   * @param {import("../index.js").ErrorKind} kind
   * @param {string} message
   * @param {ToolFailure} [failure]
   */
  constructor(kind, message, failure) {
    super(message);
    this.kind = kind;
    this.failure = failure;
  }
}

class ToolFailure extends Error {
  /** @override */
  name = "ToolFailure";

  /**
   * @param {string} code
   * @param {string} message
   * @param {unknown} [details]
   */
  constructor(code, message, details) {
    super(message);
    this.code = code;
    this.details = details;
  }
}

class Reject extends Error {
  /** @override */
  name = "Reject";
}

class Retry extends Error {
  /** @override */
  name = "Retry";

  /**
   * @param {string} message
   * @param {number} delayMs
   */
  constructor(message, delayMs) {
    super(message);
    this.delayMs = delayMs;
  }
}

/** A payload does not match its handler's schema. */
class Undecodable extends Error {
  /** @override */
  name = "Undecodable";
}

exports.MeshError = MeshError;
exports.Reject = Reject;
exports.Retry = Retry;
exports.ToolFailure = ToolFailure;
exports.Undecodable = Undecodable;
