package sdk

import (
	"crypto/rand"
	"encoding/json"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/sns"
	snstypes "github.com/aws/aws-sdk-go-v2/service/sns/types"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"
)

// connectSNS returns an SNS client with the endpoint and credentials of the first node's SQS client.
func connectSNS(t *testing.T) *sns.Client {
	options := connect(t, 0).Options()
	return sns.New(sns.Options{
		BaseEndpoint: options.BaseEndpoint,
		Region:       options.Region,
		Retryer:      options.Retryer,
		Credentials:  options.Credentials,
	})
}

// subscribe creates a FIFO queue that subscribes to the topic, and returns its URL.
func subscribe(t *testing.T, topic *string, attributes map[string]string) *string {
	t.Helper()
	queue := createQueue(t, "go-"+rand.Text()+".fifo", map[string]string{"FifoQueue": "true"})
	found, err := connect(t, 0).GetQueueAttributes(t.Context(), &sqs.GetQueueAttributesInput{
		QueueUrl:       queue,
		AttributeNames: []types.QueueAttributeName{types.QueueAttributeNameQueueArn},
	})
	check(t, err)
	_, err = connectSNS(t).Subscribe(t.Context(), &sns.SubscribeInput{
		TopicArn:   topic,
		Protocol:   new("sqs"),
		Endpoint:   new(found.Attributes["QueueArn"]),
		Attributes: attributes,
	})
	check(t, err)
	return queue
}

func TestFifoTopicDeliversOnceAndInOrder(t *testing.T) {
	client := connectSNS(t)
	topic, err := client.CreateTopic(t.Context(), &sns.CreateTopicInput{
		Name:       new("go-" + rand.Text() + ".fifo"),
		Attributes: map[string]string{"FifoTopic": "true", "ContentBasedDeduplication": "true"},
	})
	check(t, err)
	wrapped := subscribe(t, topic.TopicArn, nil)
	raw := subscribe(t, topic.TopicArn, map[string]string{"RawMessageDelivery": "true"})

	text := "<a>&amp; ü 😀\r\n\t\u2028</a>"
	first := &sns.PublishInput{TopicArn: topic.TopicArn, Message: &text, MessageGroupId: new("g")}
	published, err := client.Publish(t.Context(), first)
	check(t, err)
	batch, err := client.PublishBatch(t.Context(), &sns.PublishBatchInput{
		TopicArn: topic.TopicArn,
		PublishBatchRequestEntries: []snstypes.PublishBatchRequestEntry{
			{Id: new("duplicate"), Message: &text, MessageGroupId: new("g")},
			{Id: new("new"), Message: new("second"), MessageGroupId: new("g")},
		},
	})
	check(t, err)
	equal(t, len(batch.Successful), 2)

	messages := receive(t, 1, raw, 2)
	equal(t, []string{*messages[0].Body, *messages[1].Body}, []string{text, "second"})
	var envelope struct{ MessageID, Message string }
	check(t, json.Unmarshal([]byte(*receive(t, 2, wrapped, 1)[0].Body), &envelope))
	equal(t, []string{envelope.MessageID, envelope.Message}, []string{*published.MessageId, text})

	_, err = client.Publish(t.Context(), &sns.PublishInput{TopicArn: topic.TopicArn, Message: &text})
	refused[*snstypes.InvalidParameterException](t, err, "InvalidParameter")
	_, err = client.DeleteTopic(t.Context(), &sns.DeleteTopicInput{TopicArn: topic.TopicArn})
	check(t, err)
	_, err = client.Publish(t.Context(), first)
	refused[*snstypes.NotFoundException](t, err, "NotFound")
}
