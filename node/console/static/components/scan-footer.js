import { plural } from "../lib/format.js";
import { href } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { link } from "./page.js";
import { notice } from "./states.js";

const POSITIONS_SHOWN = 8;
const UNSEARCHED =
  "Some records are too large to search here. The command line's --filter searches them too.";

/** Says how much a scan has read and what it skipped, and offers to continue it.
 * @param {{data?: import("../lib/scan.js").Progress, busy: boolean, more: () => void}} query
 * @param {import("../lib/ui.js").Content} ending Describes a scan that is complete. */
export function scanFooter({ data: scan, busy, more }, ending) {
  if (!scan) return undefined;
  const { skipped, heldBack, hasUnsearched } = scan.omissions;
  const [first] = skipped.values();
  const complete = first || heldBack.size ? "No others can be read now." : ending;
  return html`${first && notice("warning", `${plural(skipped.size, "partition")} could not be read: ${first}`)}
    ${heldBack.size > 0 && heldBackNotice([...heldBack])}
    ${hasUnsearched && notice("warning", UNSEARCHED)}
    <footer>
      <span class="muted">Read ${plural(scan.scanned, "record")}. ${scan.done ? complete : `There are more. ${stop(scan.stoppedAt)}`}</span>
      ${!scan.done && html`<button type="button" class="small" aria-busy=${busy} onClick=${more}>Read more</button>`}
    </footer>`;
}

/** @param {number[]} partitions */
function heldBackNotice(partitions) {
  const where =
    partitions.length === 1 ? `partition ${partitions[0]}` : plural(partitions.length, "partition");
  const transaction = link(href(["transactions"]), "open transaction");
  return notice("info", html`Later records of ${where} wait behind an ${transaction}.`);
}

/** @param {string[]} positions */
function stop(positions) {
  if (!positions.length) return "";
  const others = positions.length - POSITIONS_SHOWN;
  const rest = others > 0 ? `, and in ${plural(others, "other partition")}` : "";
  return `Stopped before ${positions.slice(0, POSITIONS_SHOWN).join(", ")}${rest}.`;
}
