import { admin } from "../lib/api.js";
import { href, navigate } from "../lib/router.js";
import { confirmRemoval } from "./impact.js";

/** @param {Api.ConsumerGroupInfo} group */
export function deleteGroup({ name, type }) {
  const lost = type === "share" ? "backlog" : "position";
  const wording = {
    title: `Delete ${name}`,
    explanation:
      `The group and its ${lost} in every topic are deleted. This cannot be undone. ` +
      "Its consumers must be stopped first.",
    confirmName: name,
    submit: "Delete",
  };
  return confirmRemoval({ delete_consumer_group: { name } }, wording, async (consent) => {
    await admin("DeleteConsumerGroup", { name, consent });
    navigate(href(["groups"]));
    return `Deleted ${name}.`;
  });
}
