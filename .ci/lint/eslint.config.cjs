// The settings with which lint-scripts starts ESLint. Version 9 runs on the Node.js of Debian 12.

const js = require("@eslint/js");
const globals = require("globals");

const CONSOLE = "node/src/api/http/page/**";

module.exports = [
  // A pattern such as "**" would not select the scripts that have no extension.
  { files: [() => true], ...js.configs.recommended },
  { files: [CONSOLE], languageOptions: { globals: globals.browser } },
  { ignores: [CONSOLE], languageOptions: { globals: globals.node } },
];
