// Closes a client's connection.

import { openForm } from "../components/form.js";
import { button } from "../components/page.js";
import { admin } from "../lib/api.js";
import { addressOf } from "../lib/connections.js";
import { plural } from "../lib/format.js";
import { can } from "../lib/session.js";

/** @param {Api.ConnectionInfo} connection
 * @param {() => void} [onClosed] */
function closeConnection(connection, onClosed) {
  const { connection_id, held_messages, protocol } = connection;
  const held = held_messages
    ? `Other consumers get the ${plural(held_messages, "message")} that it holds, even if it is still working. `
    : "";
  openForm({
    title: `Close the connection from ${addressOf(connection)}`,
    explanation: `${held}Most clients connect again. To keep one out, disable its user first.`,
    fields: [
      {
        name: "reason",
        label: "Reason",
        help: ["amqp", "grpc"].includes(protocol)
          ? "It is logged, and sent to the client."
          : "It is logged. This protocol cannot send it to the client.",
      },
    ],
    submit: "Close connection",
    danger: true,
    async run({ reason }) {
      const closed = (await admin("CloseConnection", { connection_id, reason })).connection;
      onClosed?.();
      return `Closed the connection and returned ${plural(closed.held_messages, "message")}.`;
    },
  });
}

/** @param {Api.ConnectionInfo} connection
 * @param {{label?: string, kind?: string, onClosed?: () => void}} [options] */
export function closeButton(connection, { label = "Close", kind = "small", onClosed } = {}) {
  return (
    connection.state !== "closing" &&
    button(label, () => closeConnection(connection, onClosed), {
      kind: `${kind} destructive`,
      allowed: can("ADMIN"),
    })
  );
}
