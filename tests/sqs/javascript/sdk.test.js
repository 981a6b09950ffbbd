// tests/sqs/test_sdks.py runs this file. It passes the nodes in SQS_ENDPOINTS and the package to test in SQS_PACKAGE.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { env } from "node:process";
import { test } from "node:test";
import { URL } from "node:url";

import { InvalidParameterException, NotFoundException, SNS } from "@aws-sdk/client-sns";

const sdk = await import(env.SQS_PACKAGE);
const endpoints = env.SQS_ENDPOINTS.split(",");
// Releases that use the Query protocol choose an error class by the old code, and then omit the code.
const isQuery = env.SQS_PACKAGE === "sqs-query";

function connect(endpoint, options = {}) {
  assert.equal(new URL(endpoint).hostname, "127.0.0.1");
  // The SDK verifies the MD5 sum of each body that it sends or receives.
  return new sdk.SQS({ endpoint, maxAttempts: 1, useQueueUrlAsEndpoint: false, ...options });
}

const [first, second, third] = endpoints.map((endpoint) => connect(endpoint));

async function createQueue(Attributes = {}, prefix = `js-${randomUUID()}`) {
  const QueueName = Attributes.FifoQueue ? `${prefix}.fifo` : prefix;
  return (await first.createQueue({ QueueName, Attributes })).QueueUrl;
}

async function receive(client, QueueUrl, count) {
  const messages = [];
  while (messages.length < count) {
    const { Messages } = await client.receiveMessage({
      QueueUrl,
      MaxNumberOfMessages: Math.min(10, count - messages.length),
      WaitTimeSeconds: 10,
      AttributeNames: ["All"],
      MessageAttributeNames: ["All"],
    });
    assert.ok(Messages?.length, `received ${messages.length} of ${count} messages`);
    messages.push(...Messages);
  }
  return messages;
}

test("a message keeps its body and attributes across nodes", async () => {
  const QueueUrl = await createQueue();
  const MessageBody = '<a href="x">&amp; ü 😀\r\n\t+%20</a>';
  const MessageAttributes = {
    text: { DataType: "String", StringValue: "grün & <blau>" },
    price: { DataType: "Number.euro", StringValue: "12.5" },
    image: { DataType: "Binary.png", BinaryValue: Uint8Array.of(0, 255, 10) },
  };
  const sent = await first.sendMessage({ QueueUrl, MessageBody, MessageAttributes });
  const [message] = await receive(second, QueueUrl, 1);
  assert.equal(message.MessageId, sent.MessageId);
  assert.equal(message.Body, MessageBody);
  assert.equal(message.MD5OfMessageAttributes, sent.MD5OfMessageAttributes);
  assert.equal(message.MessageAttributes.text.StringValue, "grün & <blau>");
  assert.equal(message.MessageAttributes.price.DataType, "Number.euro");
  assert.deepEqual([...message.MessageAttributes.image.BinaryValue], [0, 255, 10]);

  await third.changeMessageVisibility({ QueueUrl, ReceiptHandle: message.ReceiptHandle, VisibilityTimeout: 0 });
  const [again] = await receive(third, QueueUrl, 1);
  assert.equal(again.Attributes.ApproximateReceiveCount, "2");
  await first.deleteMessage({ QueueUrl, ReceiptHandle: again.ReceiptHandle });
  assert.equal((await second.receiveMessage({ QueueUrl })).Messages, undefined);
});

test("a FIFO batch arrives once and in order", async () => {
  const QueueUrl = await createQueue({ FifoQueue: "true", ContentBasedDeduplication: "true" });
  const bodies = Array.from({ length: 10 }, (_, number) => `step ${number}`);
  const Entries = bodies.map((MessageBody, number) => ({ Id: `e${number}`, MessageBody, MessageGroupId: "g" }));
  for (const client of [first, second]) {
    assert.equal((await client.sendMessageBatch({ QueueUrl, Entries })).Successful.length, 10);
  }
  const messages = await receive(third, QueueUrl, 10);
  assert.deepEqual(
    messages.map((message) => message.Body),
    bodies,
  );
  const receipts = messages.map(({ ReceiptHandle }, number) => ({ Id: `e${number}`, ReceiptHandle }));
  const deleted = await first.deleteMessageBatch({
    QueueUrl,
    Entries: [...receipts.slice(1), { Id: "bad", ReceiptHandle: "nonsense" }],
  });
  assert.equal(deleted.Successful.length, 9);
  assert.deepEqual(
    deleted.Failed.map(({ Id, Code, SenderFault }) => [Id, Code, SenderFault]),
    [["bad", "ReceiptHandleIsInvalid", true]],
  );
  await first.deleteMessage({ QueueUrl, ReceiptHandle: receipts[0].ReceiptHandle });
  assert.equal((await second.receiveMessage({ QueueUrl })).Messages, undefined);
});

test("queues are tagged, listed in pages and deleted", async () => {
  const QueueNamePrefix = `js-${randomUUID()}`;
  const urls = await Promise.all(["a", "b", "c"].map((name) => createQueue({}, `${QueueNamePrefix}-${name}`)));
  const pages = [];
  for await (const page of sdk.paginateListQueues({ client: first, pageSize: 2 }, { QueueNamePrefix })) {
    pages.push(page.QueueUrls);
  }
  assert.deepEqual(pages, [urls.slice(0, 2), urls.slice(2)]);
  const [QueueUrl] = urls;
  await second.tagQueue({ QueueUrl, Tags: { team: "a&b" } });
  assert.deepEqual((await third.listQueueTags({ QueueUrl })).Tags, { team: "a&b" });
  await second.deleteQueue({ QueueUrl });
  await assert.rejects(second.getQueueUrl({ QueueName: `${QueueNamePrefix}-a` }), sdk.QueueDoesNotExist);
});

test("errors have their classes and codes", async () => {
  const QueueName = `js-${randomUUID()}`;
  const QueueUrl = await createQueue({ VisibilityTimeout: "5" }, QueueName);
  await assert.rejects(first.getQueueUrl({ QueueName: "missing" }), (error) => {
    assert.ok(error instanceof sdk.QueueDoesNotExist);
    assert.equal(error.$metadata.httpStatusCode, 400);
    assert.ok(error.$metadata.requestId);
    assert.equal(error.Code, isQuery ? undefined : "AWS.SimpleQueueService.NonExistentQueue");
    return true;
  });
  await assert.rejects(first.createQueue({ QueueName, Attributes: { VisibilityTimeout: "6" } }), sdk.QueueNameExists);
  await assert.rejects(first.deleteMessage({ QueueUrl, ReceiptHandle: "nonsense" }), sdk.ReceiptHandleIsInvalid);
  await assert.rejects(first.sendMessage({ QueueUrl, MessageBody: "\u0000" }), sdk.InvalidMessageContents);
  const entry = { Id: "same", MessageBody: "x" };
  await assert.rejects(first.sendMessageBatch({ QueueUrl, Entries: [entry, entry] }), sdk.BatchEntryIdsNotDistinct);
  await assert.rejects(first.sendMessageBatch({ QueueUrl, Entries: [] }), sdk.EmptyBatchRequest);
});

test("an SNS topic delivers to the queues whose filters match", async () => {
  assert.equal(new URL(env.AWS_ENDPOINT_URL).hostname, "127.0.0.1");
  const sns = new SNS({ maxAttempts: 1 });
  const { TopicArn } = await sns.createTopic({ Name: `js-${randomUUID()}` });
  async function subscribe(Attributes) {
    const QueueUrl = await createQueue();
    const queue = await first.getQueueAttributes({ QueueUrl, AttributeNames: ["QueueArn"] });
    await sns.subscribe({ TopicArn, Protocol: "sqs", Endpoint: queue.Attributes.QueueArn, Attributes });
    return QueueUrl;
  }
  const everything = await subscribe({});
  const red = await subscribe({ RawMessageDelivery: "true", FilterPolicy: '{"color": ["red"]}' });

  const Message = '<a href="x">&amp; ü 😀\r\n\t+%20</a>';
  const { MessageId } = await sns.publish({ TopicArn, Message });
  const envelope = JSON.parse((await receive(second, everything, 1))[0].Body);
  assert.deepEqual([envelope.TopicArn, envelope.MessageId, envelope.Message], [TopicArn, MessageId, Message]);

  const MessageAttributes = { color: { DataType: "String", StringValue: "red" } };
  const PublishBatchRequestEntries = [{ Id: "only", Message: "red", MessageAttributes }];
  const { Successful } = await sns.publishBatch({ TopicArn, PublishBatchRequestEntries });
  assert.equal(Successful[0].Id, "only");
  const [raw] = await receive(third, red, 1);
  assert.deepEqual([raw.Body, raw.MessageAttributes.color.StringValue], ["red", "red"]);

  await assert.rejects(subscribe({ FilterPolicy: '{"color": "red"}' }), InvalidParameterException);
  await sns.deleteTopic({ TopicArn });
  await assert.rejects(sns.publish({ TopicArn, Message }), NotFoundException);
});

test("a wrong secret is refused", { skip: !env.SQS_VERIFIES_SIGNATURES }, async () => {
  const credentials = { accessKeyId: env.AWS_ACCESS_KEY_ID, secretAccessKey: "wrong" };
  await assert.rejects(connect(endpoints[0], { credentials }).listQueues({}), (error) => {
    assert.equal(error.Code, "SignatureDoesNotMatch");
    assert.equal(error.$metadata.httpStatusCode, 403);
    return true;
  });
});
