// index.d.ts documents the public API. The package is CommonJS, because Jest cannot load an ES module by default.

"use strict";

const { connect } = require("./broker.js");
const { MeshError, Reject, Retry, ToolFailure } = require("./errors.js");
const { RawJson } = require("./json.js");
const { Service, TestMesh } = require("./service.js");

module.exports = { connect, MeshError, RawJson, Reject, Retry, Service, TestMesh, ToolFailure };
