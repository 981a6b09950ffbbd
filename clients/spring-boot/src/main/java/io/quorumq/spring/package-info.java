/**
 * Connects a Spring Boot application to quorumq.
 *
 * <p>Inject the {@link io.quorumq.client.QuorumqClient} to send, and annotate methods with {@link
 * io.quorumq.spring.QuorumqListener} to consume.
 */
package io.quorumq.spring;
