/** Covers wildcards and composite destinations. */
final class Routing {
  private Routing() {}

  @Scenario
  static void topicWildcardsIncludeNewTopics(Fixture f) throws Exception {
    f.send(f.topic(".eu.paid"), "unheard");
    var paid = f.session(1).createConsumer(f.topic(".*.paid"));
    var european = f.session(2).createConsumer(f.topic(".eu.>"));
    f.send(f.topic(".eu.new.big"), "a");
    f.send(f.topic(".us.paid"), "b");
    Expect.equal(f.topic(".us.paid"), Expect.receives(paid, "b").getJMSDestination());
    f.send(f.topic(".eu.paid"), "c");
    Expect.receives(paid, "c");
    Expect.receivesInAnyOrder(european, "a", "c");
  }

  @Scenario
  static void aQueueWildcardConsumesMatchingQueues(Fixture f) throws Exception {
    f.send(f.queue(".a"), "a");
    var session = f.session(1);
    var consumer = session.createConsumer(f.queue(".*"));
    f.send(f.queue(".a.deep"), "deep");
    f.send(f.queue(".b"), "b");
    Expect.receivesInAnyOrder(consumer, "a", "b");
    Fixture.disconnect(session);
    f.expectRemaining(f.queue(".a"));
    f.expectRemaining(f.queue(".a.deep"), "deep");
  }

  @Scenario
  static void aDurableSubscriberMayUseAWildcard(Fixture f) throws Exception {
    var session = f.identifiedSession(1);
    session.createDurableSubscriber(f.topic(".>"), "audit");
    Fixture.disconnect(session);
    f.send(f.topic(".a"), "a");
    f.send(f.topic(".b"), "b");
    var resumed = f.identifiedSession(2).createDurableSubscriber(f.topic(".>"), "audit");
    Expect.receivesInAnyOrder(resumed, "a", "b");
  }

  @Scenario
  static void aCompositeSendReachesQueuesAndTopics(Fixture f) throws Exception {
    var subscriber = f.session(1).createConsumer(f.topic());
    f.send(f.queue("-a," + f.name + "-b,topic://" + f.topic().getTopicName()), "copy");
    Expect.receives(subscriber, "copy");
    f.expectRemaining(f.queue("-a"), "copy");
    f.expectRemaining(f.queue("-b"), "copy");
  }

  @Scenario
  static void aCompositeConsumerReadsEachQueue(Fixture f) throws Exception {
    var session = f.session(1);
    var consumer = session.createConsumer(f.queue("-a," + f.name + "-b"));
    f.send(f.queue("-a"), "a");
    f.send(f.queue("-b"), "b");
    Expect.receivesInAnyOrder(consumer, "a", "b");
    Fixture.disconnect(session);
    f.expectRemaining(f.queue("-b"));
  }
}
