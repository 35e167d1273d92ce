// ESLint's recommended rules. The console runs in a browser, and everything else in Node.js.

const { configs } = require("@eslint/js");
const globals = require("globals");

const CONSOLE = "broker/tools/console/**";

module.exports = [
  configs.recommended,
  { files: [CONSOLE], languageOptions: { globals: globals.browser } },
  { ignores: [CONSOLE], languageOptions: { globals: globals.node } },
];
