package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.netty.shaded.io.grpc.netty.GrpcSslContexts;
import io.grpc.netty.shaded.io.grpc.netty.NettySslContextChannelCredentials;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContextBuilder;
import io.grpc.netty.shaded.io.netty.util.NetUtil;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.X509Certificate;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import javax.net.ssl.SSLException;

/** Supplies the current certificates and credentials. After construction only the loop uses it. */
final class Security {
  // A byte order mark and white space. String.strip would keep a no-break space.
  private static final Pattern AROUND_SECRET =
      Pattern.compile("\\A\\x{FEFF}?\\p{IsWhite_Space}*|\\p{IsWhite_Space}+\\z");
  private static final Pattern TOKEN = Pattern.compile("[!-~]{1,15000}");
  private static final int FILE_BYTES_MAX = 4 << 20;
  // The decoder's replacement for invalid bytes, which only the comments of a PEM file may have.
  private static final String UNDECODABLE = Character.toString(0xFFFD);
  private static final String NOT_UTF_8 = " is not UTF-8 text; save it as UTF-8";

  final CredentialWait credentialWait;

  private final Map<SecurityOption, String> options;
  private final Map<SecurityOption, String> pipes = new HashMap<>();
  private final Reloading<String> authorization;
  private final Reloading<Transport> transport;

  /** The credentials of a channel, and the contents of the files that they were built from. */
  record Transport(ChannelCredentials credentials, List<String> files) {
    @Override
    public String toString() {
      return "Transport"; // The files include a private key.
    }
  }

  Security(Map<SecurityOption, String> given, Map<String, String> environment) {
    options = SecurityOption.resolve(given, environment);
    authorization = new Reloading<>("credentials", previous -> loadAuthorization());
    transport = new Reloading<>("certificates", previous -> loadTransport(previous, environment));
    credentialWait = new CredentialWait(credentialFile());
  }

  /** Returns the file from which the credentials are reread, or null if they are fixed. */
  private String credentialFile() {
    SecurityOption file = SecurityOption.TOKEN_FILE;
    if (authorization().isEmpty()) {
      file = SecurityOption.CERT_FILE;
    } else if (option(SecurityOption.USER) != null) {
      file = SecurityOption.PASSWORD_FILE;
    }
    return pipes.containsKey(file) ? null : option(file);
  }

  boolean usesTls() {
    return SecurityOption.usesTls(options);
  }

  /** Returns the value of an option, or null. */
  String option(SecurityOption option) {
    return options.get(option);
  }

  /** Returns the value of the authorization header, which is empty without credentials. */
  String authorization() {
    return authorization.get();
  }

  Transport transport() {
    return transport.get();
  }

  /** Rereads all files, and returns whether a new call would present other credentials. */
  boolean hasChanged(String sentAuthorization, Transport sentTransport) {
    boolean otherCertificates = !transport.reload().equals(sentTransport);
    return !authorization.reload().equals(sentAuthorization) || otherCertificates;
  }

  /** Returns why credentials must not be sent to the endpoint, or null if they may. */
  String exposure(String endpoint) {
    boolean allowed = usesTls() || SecurityOption.disablesTls(options) || isLoopback(endpoint);
    return allowed || authorization().isEmpty()
        ? null
        : "refusing to send credentials to %s without TLS. Set %s, or set %s to true for the system's CAs or to false to allow plaintext"
            .formatted(endpoint, SecurityOption.CA_FILE, SecurityOption.TLS);
  }

  static String host(String endpoint) {
    return endpoint.substring(0, endpoint.lastIndexOf(':')).replaceAll("[\\[\\]]", "");
  }

  static int port(String endpoint) {
    return Integer.parseInt(endpoint.substring(endpoint.lastIndexOf(':') + 1));
  }

  /** Decides by the text alone, because a name can resolve to another address later. */
  static boolean isLoopback(String endpoint) {
    String host = host(endpoint);
    InetAddress literal = NetUtil.createInetAddressFromIpAddressString(host);
    return literal == null ? host.equalsIgnoreCase("localhost") : literal.isLoopbackAddress();
  }

  private String loadAuthorization() {
    String user = option(SecurityOption.USER);
    if (user != null) {
      String password = secret(SecurityOption.PASSWORD, SecurityOption.PASSWORD_FILE);
      String login = user + ":" + Arguments.text("the password", password, 1, 1024);
      return "Basic " + Base64.getEncoder().encodeToString(login.getBytes(UTF_8));
    }
    String token = secret(SecurityOption.TOKEN, SecurityOption.TOKEN_FILE);
    if (token == null) {
      return "";
    }
    Arguments.require(
        TOKEN.matcher(token.strip()).matches(),
        "a token has 1 to 15000 printable ASCII characters without spaces");
    return "Bearer " + token.strip();
  }

  private String secret(SecurityOption value, SecurityOption file) {
    if (option(file) == null) {
      return option(value);
    }
    String secret = AROUND_SECRET.matcher(read(file)).replaceAll("");
    String source = file + " " + option(file);
    Arguments.require(!secret.contains(UNDECODABLE), source + NOT_UTF_8);
    Arguments.require(!secret.isEmpty(), source + " is empty");
    Arguments.require(secret.lines().count() == 1, source + " must have only one line");
    return secret;
  }

  private Transport loadTransport(Transport previous, Map<String, String> environment) {
    String ca = read(SecurityOption.CA_FILE);
    String certificate = read(SecurityOption.CERT_FILE);
    String key = read(SecurityOption.KEY_FILE);
    List<String> files = Arrays.asList(ca, certificate, key);
    if (previous != null && previous.files().equals(files)) {
      return previous;
    }
    return new Transport(
        usesTls() ? tls(ca, certificate, key, environment) : InsecureChannelCredentials.create(),
        files);
  }

  private ChannelCredentials tls(
      String ca, String certificate, String key, Map<String, String> environment) {
    SslContextBuilder context = GrpcSslContexts.forClient();
    String source = SecurityOption.CA_FILE + " " + option(SecurityOption.CA_FILE);
    try {
      context.trustManager(
          ca == null ? Trust.ofSystem(environment) : new Trust(Pem.certificates(ca)));
      if (certificate != null) {
        source =
            "%s %s and its key"
                .formatted(SecurityOption.CERT_FILE, option(SecurityOption.CERT_FILE));
        List<X509Certificate> chain = Pem.certificates(certificate);
        context.keyManager(Pem.key(key, chain.getFirst().getPublicKey()), chain);
      }
      return NettySslContextChannelCredentials.create(context.build());
    } catch (SSLException | GeneralSecurityException | IllegalArgumentException e) {
      throw new IllegalArgumentException("cannot use " + source + ": " + e.getMessage(), e);
    }
  }

  /** Returns the text of the file that an option names, or null if the option is absent. */
  private String read(SecurityOption file) {
    if (option(file) == null || pipes.containsKey(file)) {
      return pipes.get(file);
    }
    Path path = Path.of(option(file));
    try (InputStream input = Files.newInputStream(path)) {
      String text = new String(input.readNBytes(FILE_BYTES_MAX), UTF_8);
      Arguments.require(!text.contains("\0"), file + " " + path + NOT_UTF_8); // as in UTF-16
      if (!Files.isRegularFile(path)) {
        pipes.put(file, text); // A pipe can be read only once.
      }
      return text;
    } catch (IOException e) {
      throw new IllegalArgumentException("cannot read " + file + ": " + e, e);
    }
  }
}
