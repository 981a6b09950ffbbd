package io.quorumq.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Repeatable;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Calls a bean's method for each record of a subscription. The record is acknowledged when the
 * method returns, and retried when it throws.
 *
 * <p>The method may take the decoded body, the {@link io.quorumq.client.LeasedRecord}, or both. A
 * body that does not fit its parameter becomes a dead letter. If the method has a result, that is
 * the reply to a request.
 *
 * <p>The text attributes may contain placeholders and SpEL expressions.
 */
@Documented
@Repeatable(QuorumqListener.List.class)
@Retention(RetentionPolicy.RUNTIME)
@Target({ElementType.METHOD, ElementType.ANNOTATION_TYPE})
public @interface QuorumqListener {
  /** Names the topic. */
  String topic();

  /** Names the queue or stream subscription. */
  String subscription();

  /** Sets how many records are processed at once. Records with the same key never are. */
  String concurrency() default "1";

  /** Creates the topic and a queue subscription from its earliest record, if they are missing. */
  boolean declare() default false;

  /** Holds the annotations of a method that listens to several subscriptions. */
  @Documented
  @Retention(RetentionPolicy.RUNTIME)
  @Target({ElementType.METHOD, ElementType.ANNOTATION_TYPE})
  @interface List {
    /** Lists the annotations. */
    QuorumqListener[] value();
  }
}
