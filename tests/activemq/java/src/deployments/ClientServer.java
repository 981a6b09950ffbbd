import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import jakarta.jms.JMSException;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Map;

/**
 * Runs JMS clients for another program. Each connection to the control port drives one client, with
 * a line of JSON for each request and response.
 */
public final class ClientServer {
  private static final Gson JSON = new Gson();

  private ClientServer() {}

  /** Prints a free control port, and serves it. */
  public static void main(String[] arguments) throws IOException {
    try (var control = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"))) {
      System.out.println(control.getLocalPort());
      accept(control);
    }
  }

  static void accept(ServerSocket control) throws IOException {
    while (true) {
      var socket = control.accept();
      new Thread(() -> serve(socket)).start();
    }
  }

  private static void serve(Socket socket) {
    try (socket;
        var client = new RemoteClient()) {
      var lines = new BufferedReader(new InputStreamReader(socket.getInputStream(), UTF_8));
      for (var line = lines.readLine(); line != null; line = lines.readLine()) {
        var response = respond(client, JSON.fromJson(line, RemoteClient.Request.class));
        socket.getOutputStream().write((JSON.toJson(response) + "\n").getBytes(UTF_8));
      }
    } catch (IOException | JMSException failure) {
      failure.printStackTrace();
    }
  }

  private static Map<String, Object> respond(RemoteClient client, RemoteClient.Request request) {
    try {
      return Map.of("messages", client.execute(request));
    } catch (JMSException refusal) {
      return Map.of("error", refusal.toString());
    }
  }
}
