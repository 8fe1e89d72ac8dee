import static java.util.concurrent.TimeUnit.MICROSECONDS;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.Status;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;

/** Makes calls with grpc-java, as tests/it/grpc_libraries.rs describes: Caller HOST:PORT */
public final class Caller {
    public static void main(String[] arguments) throws IOException {
        var channel = ManagedChannelBuilder.forTarget(arguments[0]).usePlaintext().build();
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var words = lines.nextLine().split(" ");
            var method = MethodDescriptor.newBuilder(new Raw(), new Raw())
                    .setFullMethodName(words[0].substring(1))
                    .setType(words[1].equals("unary") ? MethodType.UNARY : MethodType.BIDI_STREAMING)
                    .build();
            var message = Files.readAllBytes(Path.of("message"));
            var results = new ArrayList<CompletableFuture<String>>();
            for (int at = 3; at < words.length; at++) {
                results.add(call(channel, method, message, words[2], Long.parseLong(words[at])));
            }
            System.out.println(results.stream().map(CompletableFuture::join).collect(Collectors.joining(" ")));
        }
        channel.shutdownNow();
    }

    private static CompletableFuture<String> call(
            Channel channel, MethodDescriptor<byte[], byte[]> method, byte[] message, String ending, long patience) {
        var options = CallOptions.DEFAULT;
        if (ending.equals("deadline")) {
            options = options.withDeadlineAfter(patience, MICROSECONDS);
        }
        var call = channel.newCall(method, options);
        var listener = new Counting();
        call.start(listener, new Metadata());
        call.request(Integer.MAX_VALUE);
        call.sendMessage(message);
        if (method.getType() == MethodType.UNARY) {
            call.halfClose();
        }
        if (ending.equals("cancel")) {
            CompletableFuture.delayedExecutor(patience, MICROSECONDS).execute(() -> call.cancel("enough", null));
        }
        return listener.result;
    }

    /** Counts the bytes in the answers. */
    private static final class Counting extends ClientCall.Listener<byte[]> {
        final CompletableFuture<String> result = new CompletableFuture<>();
        private int received;

        @Override
        public void onMessage(byte[] answer) {
            received += answer.length;
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            result.complete(status.getCode().value() + ":" + received);
        }
    }

    /** Leaves messages as the bytes that they are. */
    private static final class Raw implements MethodDescriptor.Marshaller<byte[]> {
        @Override
        public InputStream stream(byte[] message) {
            return new ByteArrayInputStream(message);
        }

        @Override
        public byte[] parse(InputStream message) {
            try {
                return message.readAllBytes();
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}
