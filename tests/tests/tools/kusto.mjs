// Checks every query that Oast ships with Microsoft's Kusto parser, against the tables' schemas.
//
//   node kusto.mjs TOOLS_BIN REPOSITORY [TEMPLATE]
//
// TOOLS_BIN is node_modules/.bin of an environment with @kusto/language-service-next.
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { join, resolve } from "node:path";

const [tools, root, templatePath = join(root, "deploy/azure/azuredeploy.json")] = process.argv.slice(2);
const require = createRequire(resolve(tools, "../../package.json"));
require("@kusto/language-service-next/bridge.min");
require("@kusto/language-service-next/Kusto.Language.Bridge.min");
const { GlobalState, KustoCode, Symbols } = globalThis.Kusto.Language;

// The columns of Azure's own tables that queries may use, from Azure Monitor's table reference.
const STANDARD = "TimeGenerated:datetime, Computer:string, _ResourceId:string";
const AZURE_TABLES = {
  Heartbeat: `${STANDARD}, Category:string, OSType:string, Resource:string, Version:string`,
  Syslog: `${STANDARD}, Facility:string, ProcessID:int, ProcessName:string, SeverityLevel:string, SyslogMessage:string`,
  Event: `${STANDARD}, EventID:int, EventLevel:int, EventLevelName:string, RenderedDescription:string, Source:string`,
  Perf: `${STANDARD}, ObjectName:string, CounterName:string, InstanceName:string, CounterValue:real`,
};
// What the worker reads from each row of a gate's query, and of that for a fleet's lines.
const GATE_COLUMNS = "Resource:string, Minutes:long, ErrorCount:long, SilentSeconds:long";
const LINE_COLUMNS = "Micros:long, Instance:string, Version:string, ProcessName:string, IsError:bool, Text:string";
const WINDOWS_COLUMNS = `${LINE_COLUMNS.replace("ProcessName", "Origin")}, ArrivedMicros:long`;
const COLUMNS = [["/gate", GATE_COLUMNS], ["/fleet-logs", LINE_COLUMNS], ["/windows-logs", WINDOWS_COLUMNS]];
const workerColumns = (path) => COLUMNS.find(([part]) => path.includes(part))?.[1];

const template = JSON.parse(readFileSync(templatePath, "utf8"));
const read = (path) => readFileSync(join(root, path), "utf8");
const filesIn = (folder, ending) =>
  readdirSync(join(root, folder), { recursive: true })
    .filter((name) => name.endsWith(ending) && !name.includes("node_modules"))
    .map((name) => join(folder, name));
// Every object in a value, so that resources of nested deployments are found too.
const objectsIn = (value) => (value && typeof value === "object" ? [value, ...Object.values(value).flatMap(objectsIn)] : []);
const resources = (type) => objectsIn(template).filter((one) => one.type === type);
const schemaOf = (columns) =>
  columns.map(({ name, type }) => `${name}:${type.toLowerCase().replace("boolean", "bool")}`).join(", ");

function database(tables) {
  const symbols = Object.entries(tables).map(([name, schema]) => Symbols.TableSymbol.From(`(${schema})`).WithName(name));
  return GlobalState.Default.WithDatabase(new Symbols.DatabaseSymbol.ctor("logs", symbols));
}

const items = (list) => Array.from({ length: list.Count }, (_, index) => list.getItem(index));

// Warnings count: in a fuzzy union, a misspelled table is only a warning.
function analyze(query, globals) {
  const code = KustoCode.ParseAndAnalyze(query, globals);
  const problems = items(code.GetDiagnostics()).map((one) => `line ${query.slice(0, one.Start).split("\n").length}: ${one.Message}`);
  const columns = code.ResultType?.Columns ? items(code.ResultType.Columns) : [];
  return { problems, columns: columns.map((one) => `${one.Name}:${one.Type.Name}`).join(", ") };
}

const declared = Object.fromEntries(
  resources("Microsoft.OperationalInsights/workspaces/tables").map(({ properties: { schema } }) => [schema.name, schemaOf(schema.columns)]),
);
// Azure adds this column to every table.
const custom = Object.entries(declared).map(([name, schema]) => [name, `${schema}, _ResourceId:string`]);
const workspace = database({ ...AZURE_TABLES, ...Object.fromEntries(custom) });

const failures = [];
const counts = {};
function check(source, place, query, { globals = workspace, columns } = {}) {
  counts[source] = (counts[source] ?? 0) + 1;
  const found = analyze(query, globals);
  if (columns && found.columns !== columns) found.problems.push(`returns (${found.columns}), not (${columns})`);
  failures.push(...found.problems.map((problem) => `${place}: ${problem}`));
}

for (const path of filesIn("deploy/log-analytics", ".kql")) {
  const columns = workerColumns(path);
  check(columns ? "gate" : "files", path, read(path), { columns });
}
// Blank lines separate the queries of an example, which share its `let` statements.
for (const path of filesIn("examples", ".kql")) {
  const blocks = read(path).split("\n\n").map((block) => block.replace(/^\/\/.*$/gm, "").trim()).filter(Boolean);
  const shared = blocks.filter((block) => block.endsWith(";"));
  for (const block of blocks.filter((block) => !shared.includes(block))) {
    check("examples", `${path}, "${block.split("\n")[0]}"`, [...shared, block].join("\n"));
  }
}
for (const path of ["README.md", ...["docs", "deploy", "examples"].flatMap((folder) => filesIn(folder, ".md"))]) {
  for (const [, query] of read(path).matchAll(/^```(?:kusto|kql)\n(.*?)^```/gms)) check("docs", path, query);
}
for (const { properties: rule } of resources("Microsoft.Insights/dataCollectionRules")) {
  for (const flow of rule.dataFlows.filter((flow) => flow.transformKql)) {
    const [stream] = flow.streams;
    const columns = declared[flow.outputStream.replace("Custom-", "")] ?? "a table of the template";
    const globals = database({ source: schemaOf(rule.streamDeclarations[stream].columns) });
    check("transformations", `the transformation of ${stream}`, flow.transformKql, { globals, columns });
  }
}
const inWorkbook = objectsIn(template.variables.workbook).filter((one) => one.query);
for (const one of inWorkbook) check("workbook", `the workbook's ${one.title ?? one.name}`, one.query);
for (const path of filesIn("deploy/log-analytics", ".kql").filter((path) => !workerColumns(path))) {
  if (!inWorkbook.some((one) => one.query === read(path))) failures.push(`${path}: the template's workbook does not have this text`);
}

assert.deepEqual(failures, []);
assert.deepEqual(Object.keys(counts).sort(), ["docs", "examples", "files", "gate", "transformations", "workbook"]);
console.log(`checked: ${JSON.stringify(counts)}`);

// The check itself must be able to fail.
for (const [file, right, wrong] of [
  ["gate.kql", "EventLevel in", "EventSeverity in"],
  ["gate.kql", "OastApp_CL", "OastApps_CL"],
  ["instance-log.kql", "Origin = FilePath", "Origin = FileName"],
  ["rollout-timeline.kql", "Phase = Change", "Phase = Changes"],
]) {
  const { problems } = analyze(read(`deploy/log-analytics/${file}`).replace(right, wrong), workspace);
  assert.notDeepEqual(problems, [], `${wrong} in ${file} was accepted`);
  console.log(`rejected in ${file}: ${problems[0]}`);
}
