package io.quorumq.client;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.security.GeneralSecurityException;
import java.security.KeyException;
import java.security.KeyFactory;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Reads certificates and keys in the formats that OpenSSL writes. Other text is ignored. */
final class Pem {
  private static final Pattern CERTIFICATE =
      Pattern.compile("-----BEGIN CERTIFICATE-----([^-]+)-----END");
  private static final Pattern KEY =
      Pattern.compile("-----BEGIN (RSA |EC )?PRIVATE KEY-----([^-]+)-----END");
  private static final int SEQUENCE = 0x30;
  private static final int OCTET_STRING = 0x04;
  private static final byte[] VERSION_0 = {2, 1, 0};

  private Pem() {}

  static List<X509Certificate> certificates(String text) throws CertificateException {
    CertificateFactory factory = CertificateFactory.getInstance("X.509");
    List<X509Certificate> found = new ArrayList<>();
    for (Matcher block = CERTIFICATE.matcher(text); block.find(); ) {
      var der = new ByteArrayInputStream(Base64.getMimeDecoder().decode(block.group(1)));
      found.add((X509Certificate) factory.generateCertificate(der));
    }
    if (found.isEmpty()) {
      throw new CertificateException("it has no certificate in PEM format");
    }
    return found;
  }

  /** Returns the unencrypted key in PKCS #8, PKCS #1 or SEC 1 that belongs to the public key. */
  static PrivateKey key(String text, PublicKey publicKey) throws GeneralSecurityException {
    Matcher block = KEY.matcher(text);
    if (!block.find()) {
      throw new KeyException("there is no unencrypted key in PEM format");
    }
    byte[] der = Base64.getMimeDecoder().decode(block.group(2));
    if (block.group(1) != null) { // Java reads only PKCS #8, which adds the key's algorithm.
      der = element(SEQUENCE, VERSION_0, algorithmOf(publicKey), element(OCTET_STRING, der));
    }
    PrivateKey key =
        KeyFactory.getInstance(publicKey.getAlgorithm())
            .generatePrivate(new PKCS8EncodedKeySpec(der));
    checkPair(key, publicKey);
    return key;
  }

  private static void checkPair(PrivateKey key, PublicKey publicKey)
      throws GeneralSecurityException {
    String algorithm =
        switch (key.getAlgorithm()) {
          case "RSA" -> "SHA256withRSA";
          case "EC" -> "SHA256withECDSA";
          case "EdDSA" -> "EdDSA";
          default -> null;
        };
    if (algorithm == null) {
      return; // The handshake will tell.
    }
    Signature signature = Signature.getInstance(algorithm);
    signature.initSign(key);
    byte[] signed = signature.sign();
    signature.initVerify(publicKey);
    if (!signature.verify(signed)) {
      throw new KeyException("the key does not belong to the certificate");
    }
  }

  /** Returns the first element of a SubjectPublicKeyInfo (RFC 5280, section 4.1). */
  private static byte[] algorithmOf(PublicKey key) {
    byte[] info = key.getEncoded();
    int start = 2 + (info[1] < 0 ? info[1] & 0x7F : 0);
    return Arrays.copyOfRange(info, start, start + 2 + (info[start + 1] & 0x7F));
  }

  /** Encodes an element of less than 64 KiB in DER. */
  private static byte[] element(int tag, byte[]... parts) {
    int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
    var encoded = new ByteArrayOutputStream();
    encoded.write(tag);
    if (length >= 0x80) {
      encoded.write(length > 0xFF ? 0x82 : 0x81);
    }
    if (length > 0xFF) {
      encoded.write(length >> 8);
    }
    encoded.write(length);
    Arrays.stream(parts).forEach(encoded::writeBytes);
    return encoded.toByteArray();
  }
}
