// index.d.ts documents the public API.

export { connect, RawJson } from "./broker.js";
export { MeshError, Reject, Retry, ToolFailure } from "./errors.js";
export { Service, TestMesh } from "./service.js";
