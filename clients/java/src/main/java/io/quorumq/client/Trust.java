package io.quorumq.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.File;
import java.io.IOException;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateException;
import java.security.cert.CertificateExpiredException;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.Date;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;

/** Verifies a node's certificate as Java does, except that it trusts no expired CA. */
final class Trust extends X509ExtendedTrustManager {
  /** The bundles of Debian and Alpine, Red Hat, SUSE, and macOS and BSD. */
  private static final List<String> SYSTEM_FILES =
      List.of(
          "/etc/ssl/certs/ca-certificates.crt",
          "/etc/pki/tls/certs/ca-bundle.crt",
          "/etc/ssl/ca-bundle.pem",
          "/etc/ssl/cert.pem");

  private final List<X509Certificate> anchors;

  Trust(Collection<X509Certificate> anchors) {
    this.anchors = List.copyOf(anchors);
  }

  /** Adds the system's CAs to Java's, unless the program has chosen a trust store. */
  static Trust ofSystem(Map<String, String> environment) throws GeneralSecurityException {
    Set<X509Certificate> anchors = new LinkedHashSet<>(List.of(manager(null).getAcceptedIssuers()));
    if (System.getProperty("javax.net.ssl.trustStore") == null) {
      String file = environment.getOrDefault("SSL_CERT_FILE", "");
      (file.isEmpty() ? SYSTEM_FILES : List.of(file))
          .forEach(name -> anchors.addAll(certificatesIn(new File(name))));
      Stream.of(
              environment.getOrDefault("SSL_CERT_DIR", "/etc/ssl/certs").split(File.pathSeparator))
          .flatMap(directory -> Stream.ofNullable(new File(directory).listFiles()))
          .flatMap(Stream::of)
          .forEach(entry -> anchors.addAll(certificatesIn(entry)));
    }
    return new Trust(anchors);
  }

  /** Ignores a file that is missing or has something else, as OpenSSL does. */
  private static List<X509Certificate> certificatesIn(File file) {
    try {
      Path path = file.toPath();
      return file.isFile() ? Pem.certificates(Files.readString(path, ISO_8859_1)) : List.of();
    } catch (IOException | CertificateException | IllegalArgumentException e) {
      return List.of();
    }
  }

  private static X509ExtendedTrustManager manager(KeyStore store) throws GeneralSecurityException {
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return (X509ExtendedTrustManager) factory.getTrustManagers()[0];
  }

  @Override
  public void checkServerTrusted(X509Certificate[] chain, String authType, SSLEngine engine)
      throws CertificateException {
    Date now = new Date();
    List<X509Certificate> current =
        anchors.stream()
            .filter(ca -> !now.before(ca.getNotBefore()) && !now.after(ca.getNotAfter()))
            .toList();
    if (current.isEmpty()) {
      throw new CertificateExpiredException("no trusted CA is valid now");
    }
    trusting(current).checkServerTrusted(chain, authType, engine);
    checkWildcards(chain[0], engine.getPeerHost());
  }

  /** Java has matched the host, but possibly with {@code node*.example}, which RFC 9525 forbids. */
  private static void checkWildcards(X509Certificate leaf, String host)
      throws CertificateException {
    List<String> names =
        Stream.ofNullable(leaf.getSubjectAlternativeNames())
            .flatMap(Collection::stream)
            .map(entry -> entry.get(1).toString().toLowerCase(Locale.ROOT))
            .toList();
    String name = host.toLowerCase(Locale.ROOT);
    boolean listed = names.contains(name) || names.contains(name.replaceFirst("^[^.]+", "*"));
    if (!listed
        && names.stream().anyMatch(other -> other.replaceFirst("^\\*\\.", "").contains("*"))) {
      throw new CertificateException("No name matching " + host + " found");
    }
  }

  private static X509ExtendedTrustManager trusting(List<X509Certificate> cas)
      throws CertificateException {
    try {
      KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (X509Certificate ca : cas) {
        store.setCertificateEntry(Integer.toString(store.size()), ca);
      }
      return manager(store);
    } catch (IOException | GeneralSecurityException e) {
      throw new CertificateException(e);
    }
  }

  @Override
  public X509Certificate[] getAcceptedIssuers() {
    return anchors.toArray(X509Certificate[]::new);
  }

  // Netty verifies only servers here, and always with an engine, which has the host name.

  @Override
  public void checkServerTrusted(X509Certificate[] chain, String authType, Socket socket) {
    throw new UnsupportedOperationException();
  }

  @Override
  public void checkServerTrusted(X509Certificate[] chain, String authType) {
    throw new UnsupportedOperationException();
  }

  @Override
  public void checkClientTrusted(X509Certificate[] chain, String authType, SSLEngine engine) {
    throw new UnsupportedOperationException();
  }

  @Override
  public void checkClientTrusted(X509Certificate[] chain, String authType, Socket socket) {
    throw new UnsupportedOperationException();
  }

  @Override
  public void checkClientTrusted(X509Certificate[] chain, String authType) {
    throw new UnsupportedOperationException();
  }
}
