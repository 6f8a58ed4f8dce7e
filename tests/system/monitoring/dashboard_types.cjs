// Checks the field names and enum values of dashboards against Grafana's own TypeScript types, and prints the errors:
//   node dashboard_types.cjs NODE_MODULES DASHBOARD.json...
const fs = require("fs");
const path = require("path");

const [modules, ...files] = process.argv.slice(2).map((each) => path.resolve(each));
const ts = require(`${modules}/typescript`);
const types = `${modules}/@grafana/schema/dist/types`;

// In JSON, an enum is its string, and Grafana has a default for each missing field.
const lines = [
  `type Json<T> = T extends string ? \`\${T}\` : T extends object ? {[K in keyof T]?: Json<T[K]> | null} : T;`,
  `import * as grafana from "${types}/index";`,
  `import * as tempo from "${types}/raw/composable/tempo/dataquery/x/TempoDataQuery_types.gen";`,
  ...["TimeSeries", "Stat", "BarGauge", "Table", "Text"].map((kind) => {
    const name = kind.toLowerCase();
    return `import * as ${name} from "${types}/raw/composable/${name}/panelcfg/x/${kind}PanelCfg_types.gen";`;
  }),
];
const places = lines.map(() => "imports");

function check(place, value, type) {
  if (value === undefined) return;
  lines.push(`const value${lines.length}: Json<${type}> = ${JSON.stringify(value)};`);
  places.push(place);
}

function checkPanel(file, { options, panels = [], ...panel }) {
  const place = `${file}: ${panel.title}`;
  check(place, panel, panel.type === "row" ? "grafana.RowPanel" : "grafana.Panel<any, any>");
  check(place, options, `${panel.type}.Options`);
  check(place, panel.fieldConfig?.defaults.custom, `${panel.type}.FieldConfig`);
  // The package has no types for the queries of Prometheus and Jaeger.
  if (panel.datasource?.type === "tempo") check(place, panel.targets, "tempo.TempoQuery[]");
  for (const each of panels) checkPanel(file, each);
}

for (const file of files) {
  const { panels, ...board } = JSON.parse(fs.readFileSync(file));
  check(path.basename(file), board, "grafana.Dashboard");
  for (const panel of panels) checkPanel(path.basename(file), panel);
}

const source = `${modules}/dashboards.ts`; // exists only in memory
const options = { strict: true, skipLibCheck: true, types: [], lib: ["lib.es2020.d.ts"] };
const host = ts.createCompilerHost(options);
host.readFile = (name) => (name === source ? lines.join("\n") : ts.sys.readFile(name));
for (const error of ts.getPreEmitDiagnostics(ts.createProgram([source], options, host))) {
  const place = error.file ? places[error.file.getLineAndCharacterOfPosition(error.start).line] : "options";
  console.log(`${place}: ${ts.flattenDiagnosticMessageText(error.messageText, " ").slice(0, 300)}`);
}
