// One run of a handler, and whether its cancellation can have changed what it did.

"use strict";

const { setMaxListeners } = require("node:events");

class Run {
  isFinished = false;
  isCancelled = false;
  hasLoggedLateUse = false;
  isBatch = false;
  #controller = new AbortController();
  /** The ways in which the handler can notice a cancellation: its signal, and each publish or call in progress. */
  #observers = 0;

  /**
   * @param {object} broker
   * @param {import("../index.js").Context} context
   * @param {string} name The handler's pattern or tool.
   */
  constructor(broker, context, name) {
    this.broker = broker;
    this.context = context;
    this.name = name;
  }

  /**
   * Returns what a publish or a call inherits. The ID of the run means nothing to another broker's runtime.
   *
   * @param {object} broker
   */
  contextFor(broker) {
    return broker === this.broker ? this.context : { ...this.context, run: null };
  }

  /** A handler that has noticed its cancellation may have returned before its work was done. */
  get isUnaffected() {
    return !this.isCancelled || this.#observers === 0;
  }

  /** Returns the signal, for the handler to observe from now on. */
  shareSignal() {
    this.#observers++;
    return this.#controller.signal;
  }

  /** @param {unknown} [reason] */
  cancel(reason) {
    this.isCancelled = true;
    this.#controller.abort(reason);
  }

  /**
   * Waits for a publish or a call of the handler, unless the handler is cancelled.
   *
   * @template T
   * @param {(signal: AbortSignal) => Promise<T>} operation
   */
  async untilCancelled(operation) {
    const signal = this.shareSignal();
    try {
      return await untilAborted(operation(signal), signal);
    } finally {
      if (!this.isCancelled) this.#observers--;
    }
  }
}

/** An event or a call. `signal` is not an own property, so that logging or copying it does not count as observing. */
class Received {
  #run;

  /** @param {Run} run */
  constructor(run) {
    this.#run = run;
  }

  get signal() {
    return this.#run.shareSignal();
  }
}

/**
 * @template T
 * @param {Promise<T>} promise
 * @param {AbortSignal} signal
 * @returns {Promise<T>}
 */
function untilAborted(promise, signal) {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    // A handler may have any number of requests in flight.
    setMaxListeners(0, signal);
    signal.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

exports.Received = Received;
exports.Run = Run;
exports.untilAborted = untilAborted;
