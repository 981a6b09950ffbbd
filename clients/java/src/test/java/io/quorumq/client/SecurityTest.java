package io.quorumq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.charset.Charset;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class SecurityTest {
  @Test
  void explicitIdentityHidesTheEnvironment() {
    Map<String, String> environment = Map.of("QUORUMQ_USER", "ann", "QUORUMQ_PASSWORD", "secret");
    assertEquals("Basic YW5uOnNlY3JldA==", new Security(Map.of(), environment).authorization());
    assertEquals(
        "Bearer abc",
        new Security(Map.of(SecurityOption.TOKEN, "abc"), environment).authorization());
    assertThrows(
        IllegalArgumentException.class,
        () -> new Security(Map.of(SecurityOption.USER, "bob"), environment));
  }

  @Test
  void credentialsNeedTlsExceptOnLoopback() {
    Security security = new Security(Map.of(SecurityOption.TOKEN, "abc"), Map.of());
    assertNull(security.exposure("[::1]:1"));
    assertNull(security.exposure("localhost:1"));
    assertNotNull(security.exposure("127.0.0.1.example:1"));
    Security allowed =
        new Security(Map.of(SecurityOption.TOKEN, "abc"), Map.of("QUORUMQ_TLS", "no"));
    assertNull(allowed.exposure("broker.example:1"));
  }

  @Test
  void tokenFileIsRereadAndSurvivesDeletion(@TempDir Path folder) throws IOException {
    Path file = Files.writeString(folder.resolve("token"), "\uFEFFold\r\n");
    Security security = new Security(Map.of(SecurityOption.TOKEN_FILE, file.toString()), Map.of());
    assertEquals("Bearer old", security.authorization());
    Files.writeString(file, "new");
    assertTrue(security.hasChanged("Bearer old", security.transport()));
    Files.delete(file);
    assertFalse(security.hasChanged("Bearer new", security.transport()));
  }

  @Test
  void passwordFileHasOneLineWithoutSurroundingSpace(@TempDir Path folder) throws IOException {
    Path file = Files.writeString(folder.resolve("password"), "\uFEFF\n secret\u00A0\t\r\n");
    var options = Map.of(SecurityOption.USER, "ann", SecurityOption.PASSWORD_FILE, file.toString());
    assertEquals("Basic YW5uOnNlY3JldA==", new Security(options, Map.of()).authorization());
    for (String text : List.of(" \n", "a\nb")) {
      Files.writeString(file, text);
      assertThrows(IllegalArgumentException.class, () -> new Security(options, Map.of()));
    }
  }

  @Test
  void secretFileInAnotherEncodingIsRefused(@TempDir Path folder) throws IOException {
    Path file = folder.resolve("password");
    var options = Map.of(SecurityOption.USER, "ann", SecurityOption.PASSWORD_FILE, file.toString());
    for (String encoding : List.of("UTF-16", "UTF-16LE", "ISO-8859-1")) {
      Files.writeString(file, "café", Charset.forName(encoding));
      var error =
          assertThrows(IllegalArgumentException.class, () -> new Security(options, Map.of()));
      assertTrue(error.getMessage().endsWith(file + " is not UTF-8 text; save it as UTF-8"));
    }
  }

  @Test
  void invalidTokenIsNotQuoted() {
    Map<SecurityOption, String> options = Map.of(SecurityOption.TOKEN, "top secret");
    var error = assertThrows(IllegalArgumentException.class, () -> new Security(options, Map.of()));
    assertFalse(error.getMessage().contains("secret"));
  }

  @Test
  void malformedAddressesAreRejected() {
    for (String servers : List.of("", "localhost", "http://localhost:1", "localhost:70000")) {
      assertThrows(IllegalArgumentException.class, () -> QuorumqClient.builder().servers(servers));
    }
  }
}
