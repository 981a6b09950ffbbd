import { clusterCharts } from "../components/cluster-charts.js";
import { overTime } from "../components/history.js";
import { Page } from "../components/page.js";
import { loaded, notice } from "../components/states.js";
import { can } from "../lib/session.js";
import { latest, useSamples } from "../lib/statistics.js";
import { html } from "../lib/ui.js";

export function Charts() {
  const query = useSamples();
  return html`<${Page} title="Charts" summary="The nodes keep the last 24 hours.">
    ${loaded(query, (samples) => {
      const missing = latest(samples).unreachable_nodes;
      return [
        !can("DESCRIBE") &&
          notice("info", "Rates and latencies need the right to describe the cluster."),
        missing.length > 0 &&
          notice(
            "warning",
            `These nodes do not answer and are left out: ${missing.map((it) => it.node_id).join(", ")}.`,
          ),
        overTime({}, samples, (plot) => {
          const charts = clusterCharts(plot);
          const shown = can("DESCRIBE") ? Object.values(charts) : [charts.backlog];
          return html`<div class="columns">${shown.map((draw) => draw())}</div>`;
        }),
      ];
    })}
  <//>`;
}
