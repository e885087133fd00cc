// Checks every YAML file of a folder with Microsoft's language service for Azure Pipelines.
//
//   node pipelines.mjs TOOLS_BIN SCHEMA FOLDER
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { join, resolve } from "node:path";

const [tools, schemaPath, folder] = process.argv.slice(2);
const require = createRequire(resolve(tools, "../../package.json"));
const { getLanguageService, parse } = require("azure-pipelines-language-service");

const SCHEMA_URI = "file:///azure-pipelines.json";
const schema = JSON.parse(readFileSync(schemaPath, "utf8"));
const service = getLanguageService(async () => schema, [], async () => SCHEMA_URI, {});
service.configure({ validate: true, schemas: [{ uri: SCHEMA_URI, fileMatch: ["*"] }] });

async function problemsOf(text) {
  const positionAt = (offset) => ({ line: text.slice(0, offset).split("\n").length - 1, character: 0 });
  const document = { uri: "file:///checked.yml", getText: () => text, positionAt };
  const found = await service.doValidation(document, parse(text));
  return found.map(({ range, message }) => `${range.start.line + 1}: ${message}`);
}

// A plain JSON Schema validator does not know this rule.
assert.match((await problemsOf("steps:\n  - name: one\n    bash: ls\n")).join(), /first property/);
const files = readdirSync(folder).filter((name) => name.endsWith(".yml"));
assert.notEqual(files.length, 0);
for (const name of files) {
  assert.deepEqual(await problemsOf(readFileSync(join(folder, name), "utf8")), [], name);
}
