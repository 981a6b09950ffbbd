package io.quorumq.spring;

import io.quorumq.client.QuorumqClient;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.PropertyMapper;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The {@code quorumq.*} properties. Their names match the library's environment variables, so those
 * override a properties file as usual.
 *
 * @param servers Addresses (host:port) of the nodes to try first. By default, those of quorumq dev.
 * @param connectTimeout How long the application waits for a node when it starts.
 * @param tls Whether to use TLS with the system's CAs (true), or to allow credentials in plaintext
 *     (false).
 * @param caFile Path of a PEM file with the CAs to trust. Implies TLS.
 * @param serverName Name to expect in every node's certificate instead of its host. Implies TLS.
 * @param clientCertFile Path of a PEM file with the client certificate. Implies TLS.
 * @param clientKeyFile Path of a PEM file with the client certificate's unencrypted PKCS #8 key.
 * @param token API token, root token or JWT.
 * @param tokenFile Path of a file with the token, which may be replaced at any time.
 * @param user User name. Needs a password.
 * @param password Password of the user.
 * @param passwordFile Path of a file with the password, which may be replaced at any time.
 * @param listener Settings of all listeners.
 */
@ConfigurationProperties("quorumq")
public record QuorumqProperties(
    List<String> servers,
    @DefaultValue("10s") Duration connectTimeout,
    Boolean tls,
    String caFile,
    String serverName,
    String clientCertFile,
    String clientKeyFile,
    String token,
    String tokenFile,
    String user,
    String password,
    String passwordFile,
    @DefaultValue Listener listener) {

  /**
   * The settings of all listeners.
   *
   * @param autoStartup Whether listeners start with the application.
   * @param shutdownTimeout How long a shutdown waits for running listeners before it interrupts
   *     them. Keep it below spring.lifecycle.timeout-per-shutdown-phase.
   */
  public record Listener(
      @DefaultValue("true") boolean autoStartup, @DefaultValue("25s") Duration shutdownTimeout) {}

  /** Returns a builder with these settings. An empty property counts as absent. */
  public QuorumqClient.Builder clientBuilder() {
    QuorumqClient.Builder builder = QuorumqClient.builder().connectTimeout(connectTimeout);
    PropertyMapper map = PropertyMapper.get();
    map.from(servers).whenNot(List::isEmpty).as(all -> String.join(",", all)).to(builder::servers);
    map.from(tls).to(builder::tls);
    map.from(caFile).whenHasText().as(Path::of).to(builder::caFile);
    map.from(serverName).whenHasText().to(builder::serverName);
    map.from(clientCertFile).whenHasText().as(Path::of).to(builder::certFile);
    map.from(clientKeyFile).whenHasText().as(Path::of).to(builder::keyFile);
    map.from(token).whenHasText().to(builder::token);
    map.from(tokenFile).whenHasText().as(Path::of).to(builder::tokenFile);
    map.from(user).whenHasText().to(builder::user);
    map.from(password).whenHasText().to(builder::password);
    map.from(passwordFile).whenHasText().as(Path::of).to(builder::passwordFile);
    return builder;
  }

  /** Leaves out the secrets. */
  @Override
  public String toString() {
    return "QuorumqProperties[servers=" + servers + "]";
  }
}
