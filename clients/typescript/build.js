// Generates the protocol's code and compiles the library. npm runs this before it packs or links the package.

import { execSync, spawnSync } from "node:child_process";
import { copyFileSync, existsSync, rmSync } from "node:fs";

const BUF = "node_modules/@bufbuild/buf/bin/buf";
const TSC = "node_modules/typescript/bin/tsc";
// Standard output is reserved for npm, which prints the name of the tarball there.
const stdio = ["ignore", process.stderr, process.stderr];

function run(...script) {
  const { status } = spawnSync(process.execPath, script, { stdio });
  if (status !== 0) process.exit(status ?? 1);
}

process.chdir(import.meta.dirname);
if (!existsSync(BUF) || !existsSync(TSC)) {
  // The calling npm exports its options, which may describe another project.
  const own = "--prefix=. --global=false --dry-run=false --include=dev --include=optional";
  execSync(`npm ci ${own} --ignore-scripts --no-audit --no-fund`, { stdio });
}
run(BUF, "generate");
rmSync("dist", { recursive: true, force: true });
run(TSC);
copyFileSync("../../LICENSE", "LICENSE");
