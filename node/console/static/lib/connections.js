// Formats what the views of connections and consumers have in common.

import { href } from "./router.js";

/** @type {Record<string, string>} */
export const PROTOCOLS = {
  amqp: "AMQP",
  kafka: "Kafka",
  grpc: "gRPC",
  http: "HTTP",
  mqtt: "MQTT",
  openwire: "OpenWire",
  redis: "Redis",
  sqs: "SQS",
  stomp: "STOMP",
};

/** @param {Api.ConnectionInfo} connection */
export function addressOf({ host, port }) {
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}

/** @param {Api.ConnectionInfo} connection */
export function connectionHref({ connection_id }) {
  return href(["connections", connection_id]);
}

/** Returns whether a search is a complete IP address, with a port or a prefix length or neither.
 * @param {string} text */
export function isAddress(text) {
  const v4 = /^(\d{1,3}\.){3}\d{1,3}(:\d+|\/\d+)?$/;
  const v6 =
    /^(\[[\da-f:.]+\](:\d+)?|[\da-f:]*::[\da-f:.]*(\/\d+)?|([\da-f]{1,4}:){7}[\da-f]{1,4})$/i;
  return v4.test(text) || v6.test(text);
}

/** @param {Api.ConnectionInfo} it */
export function protocolName({ protocol, protocol_version }) {
  return `${PROTOCOLS[protocol] ?? protocol} ${protocol_version}`.trim();
}
