// The JSON-RPC connection to `mesh runtime`, as specified in docs/reference/runtime.md.

"use strict";

const { spawn } = require("node:child_process");
const { createRequire } = require("node:module");

const { MeshError, ToolFailure } = require("./errors.js");
const { decode } = require("./json.js");
const { millis } = require("./options.js");

const MAX_LINE_BYTES = 8 << 20;
/** What precedes a detached body. */
const SEPARATOR = "\x1f";

const BINARY_PACKAGE = `@meshbus/cli-${process.platform}-${process.arch}`;
const INSTALL = ["linux", "darwin"].includes(process.platform)
  ? `install the package ${BINARY_PACKAGE} from the release's files, or set MESH_BIN to the path of \`mesh\``
  : "`mesh` needs Linux or macOS; on Windows, use WSL";

/**
 * Returns `MESH_BIN`, or else the binary of this platform's package, or else a name to look up in `PATH`.
 * @param {NodeJS.ProcessEnv} env
 */
function findProgram(env) {
  if (env.MESH_BIN) return env.MESH_BIN;
  try {
    // A bundler would rewrite `require.resolve`, and a bundle that is an ES module has no `__filename`.
    return createRequire(typeof __filename === "string" ? __filename : process.argv[1]).resolve(
      `${BINARY_PACKAGE}/bin/mesh`,
    );
  } catch {
    return "mesh";
  }
}

/** @typedef {{ id?: number, method?: string, params?: any, result?: any, error?: any }} Message */

/** @param {Message} message */
function contentKey(message) {
  return message.method === undefined ? "result" : "params";
}

/** @param {Message} message */
function toLine(message) {
  const key = contentKey(message);
  const { body, ...others } = message[key];
  // The pipe would replace a lone surrogate. In a string, the runtime refuses it.
  if (typeof body !== "string" || body.includes("\n") || !body.isWellFormed()) return `${JSON.stringify(message)}\n`;
  return `${JSON.stringify({ ...message, [key]: others })}${SEPARATOR}${body}\n`;
}

/**
 * @param {string} line
 * @returns {Message}
 */
function parseLine(line) {
  const end = line.indexOf(SEPARATOR);
  if (end < 0) return JSON.parse(line);
  const message = JSON.parse(line.slice(0, end));
  message[contentKey(message)].body = line.slice(end + 1);
  return message;
}

class Runtime {
  #child;
  #onRequest;
  #nextId = 1;
  /** @type {Map<number | undefined, { resolve(result: any): void, reject(error: Error): void }>} */
  #pending = new Map();
  #incompleteLine = "";
  #output = "";
  /** @type {MeshError | undefined} Why no more requests can be sent. */
  #ended;

  /**
   * @param {NodeJS.ProcessEnv} env
   * @param {(message: Message) => void} onRequest Receives the runtime's requests and notifications.
   */
  constructor(env, onRequest) {
    const program = findProgram(env);
    this.#onRequest = onRequest;
    this.#child = spawn(program, ["runtime"], { env, stdio: ["pipe", "pipe", "inherit"] });
    this.#child.stdout.setEncoding("utf8").on("data", (text) => this.#read(text));
    // A write fails only if the process has exited, which is reported below.
    this.#child.stdin.on("error", () => {});

    /** @type {Promise<MeshError>} Resolves when the process has exited, with the reason. */
    this.exited = new Promise((resolve) => {
      /** @param {string} message */
      const fail = (message) => {
        this.#ended ??= new MeshError("runtime", message);
        for (const { reject } of this.#pending.values()) reject(this.#ended);
        this.#pending.clear();
        resolve(this.#ended);
      };
      this.#child.on("error", (error) => fail(`cannot start \`${program}\` (${error.message}); ${INSTALL}`));
      this.#child.on("close", (status, signal) => {
        fail(`\`${program} runtime\` has exited (${signal ?? `status ${status}`}); its log is on standard error`);
      });
    });
  }

  /**
   * @param {string} method
   * @param {object} params
   * @returns {Promise<any>}
   */
  request(method, params) {
    const response = new Promise((resolve, reject) => {
      if (this.#ended) throw this.#ended;
      const id = this.#nextId++;
      this.#write({ jsonrpc: "2.0", id, method, params });
      this.#pending.set(id, { resolve, reject });
    });
    return withCallerStack(response);
  }

  /**
   * @param {number} id
   * @param {object} result
   * @throws If the result is too large or is not JSON.
   */
  respond(id, result) {
    if (!this.#ended) this.#write({ jsonrpc: "2.0", id, result });
  }

  /** Ends the runtime's input, and waits for it to exit. */
  async end() {
    this.#ended ??= new MeshError("closed", "the broker is closed");
    this.#flush();
    this.#child.stdin.end();
    await this.exited;
  }

  /**
   * Queues a line. All lines of one turn of the event loop are written together.
   *
   * @param {Message & { jsonrpc: string }} message
   */
  #write(message) {
    const line = toLine(message);
    // A UTF-16 code unit takes at most three bytes, so most lines need no counting.
    if (line.length * 3 > MAX_LINE_BYTES && Buffer.byteLength(line) > MAX_LINE_BYTES) {
      throw new MeshError("too_large", `the message is larger than ${MAX_LINE_BYTES} bytes`);
    }
    if (this.#output === "") process.nextTick(() => this.#flush());
    this.#output += line;
    if (this.#output.length > MAX_LINE_BYTES) this.#flush();
  }

  #flush() {
    if (this.#output !== "") this.#child.stdin.write(this.#output);
    this.#output = "";
  }

  /** @param {string} text */
  #read(text) {
    const lines = text.split("\n");
    lines[0] = this.#incompleteLine + lines[0];
    this.#incompleteLine = lines.pop() ?? "";
    for (const line of lines) {
      /** @type {Message} */
      let message;
      try {
        message = parseLine(line);
      } catch {
        this.#ended ??= new MeshError("runtime", `\`${this.#child.spawnfile}\` is another program; ${INSTALL}`);
        this.#child.stdout.destroy();
        this.#child.kill("SIGKILL");
        return;
      }
      if (message.method === undefined) this.#settle(message);
      else this.#onRequest(message);
    }
  }

  /** @param {Message} response */
  #settle({ id, result, error }) {
    const caller = this.#pending.get(id);
    this.#pending.delete(id);
    if (error === undefined) return caller?.resolve(result);
    const { kind, failure } = error.data;
    const details = failure?.details ? decode(failure.details) : undefined;
    const cause = failure && new ToolFailure(failure.code, failure.message, details);
    caller?.reject(new MeshError(kind, error.message, cause));
  }
}

/**
 * Makes the stack of a failure show the code that awaits it, instead of the code that read it.
 *
 * @template T
 * @param {Promise<T>} response
 */
async function withCallerStack(response) {
  try {
    return await response;
  } catch (error) {
    if (error instanceof MeshError) Error.captureStackTrace(error, withCallerStack);
    throw error;
  }
}

/** Limits the number of unanswered requests, so that the runtime never has to stop reading. */
class Window {
  #free = 256;
  /** @type {Map<number, () => void>} The waiting senders, by their place in the queue. */
  #waiting = new Map();
  #first = 0;
  #last = 0;

  /**
   * @template T
   * @param {number | undefined} maxWaitMs
   * @param {(waitedMs: number) => Promise<T>} request
   */
  async send(maxWaitMs, request) {
    let waitedMs = 0;
    if (this.#free > 0) this.#free--;
    else waitedMs = await this.#wait(maxWaitMs);
    try {
      return await request(waitedMs);
    } finally {
      this.#release();
    }
  }

  /**
   * @param {number | undefined} maxWaitMs
   * @returns {Promise<number>}
   */
  #wait(maxWaitMs) {
    const start = performance.now();
    const place = this.#last++;
    return new Promise((resolve, reject) => {
      const giveUp = () => {
        this.#waiting.delete(place);
        reject(new MeshError("timed_out", "the call timed out while it waited for earlier calls"));
      };
      const timer = maxWaitMs === undefined ? undefined : setTimeout(giveUp, millis(maxWaitMs));
      this.#waiting.set(place, () => {
        clearTimeout(timer);
        resolve(performance.now() - start);
      });
    });
  }

  /** Passes a slot on to the first sender that is still waiting. */
  #release() {
    while (this.#first < this.#last) {
      const next = this.#waiting.get(this.#first);
      this.#waiting.delete(this.#first++);
      if (next) return next();
    }
    this.#free++;
  }
}

module.exports = { Runtime, Window, withCallerStack };
