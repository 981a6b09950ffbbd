// Aborts a transaction.

import { openForm } from "../components/form.js";
import { button } from "../components/page.js";
import { transactions } from "../lib/api.js";

/** The node decides who may abort, since a principal may abort its own transactions.
 * @param {string} transaction_id
 * @param {{kind?: string, onAborted?: () => void}} [options] */
export function abortButton(transaction_id, { kind = "small", onAborted } = {}) {
  const ask = () =>
    openForm({
      title: `Abort transaction ${transaction_id}`,
      explanation:
        "Its records are discarded, and those behind them are delivered. Queue records that it has acknowledged count a failed attempt. Its producer gets an error.",
      submit: "Abort transaction",
      danger: true,
      async run() {
        await transactions("AbortTransaction", { transaction_id });
        onAborted?.();
        return `Aborted transaction ${transaction_id}.`;
      },
    });
  return button("Abort", ask, { kind: `${kind} destructive` });
}
