// Tests jetcd, the official Java client, under failover.sh: authentication, TLS, keys,
// transactions, locks, elections, a watch through a large value and a burst, and a watch and a
// lease that survive each member being killed.
// Use: java -cp 'DIRECTORY-OF-JARS/*' Interop.java

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.netty.GrpcSslContexts;
import java.io.File;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;

public final class Interop {
    private static final String PREFIX = "app/java/";
    private static final long END = System.nanoTime() + SECONDS.toNanos(150);

    public static void main(String[] arguments) {
        // Exit explicitly, because the client's threads would keep the JVM alive after a failure.
        try {
            rejectedPassword();
            try (Client client = client(System.getenv("APP_PASSWORD"))) {
                keys(client);
                locks(client);
                failover(client);
            }
            System.exit(0);
        } catch (Throwable failure) {
            System.err.println("FAILED:");
            failure.printStackTrace();
            System.exit(1);
        }
    }

    private static Client client(String password) throws Exception {
        var tls = GrpcSslContexts.forClient()
                .trustManager(new File(System.getenv("CA")))
                .keyManager(new File(System.getenv("CERT")), new File(System.getenv("KEY")));
        return Client.builder()
                .endpoints(System.getenv("ENDPOINTS").split(","))
                .authority("localhost")
                .sslContext(tls.build())
                .user(bytes(System.getenv("APP_USER")))
                .password(bytes(password))
                .build();
    }

    private static void rejectedPassword() throws Exception {
        try (Client client = client("wrong")) {
            rejected("a wrong password", "UNAUTHENTICATED", client.getKVClient().get(bytes(PREFIX)));
        }
    }

    private static void keys(Client client) throws Exception {
        KV kv = client.getKVClient();
        rejected("a key of others", "permission denied", kv.put(bytes("other"), bytes("x")));
        ByteSequence a = bytes(PREFIX + "keys/a");
        ByteSequence b = bytes(PREFIX + "keys/b");
        long first = done(kv.put(a, bytes("1"))).getHeader().getRevision();
        done(kv.put(a, bytes("2")));
        var old = done(kv.get(a, GetOption.builder().withRevision(first).build()));
        same("a value of the past", "1", old.getKvs().get(0).getValue().toString(UTF_8));
        var txn = done(kv.txn()
                .If(new Cmp(a, Cmp.Op.EQUAL, CmpTarget.value(bytes("2"))), new Cmp(b, Cmp.Op.EQUAL, CmpTarget.version(0)))
                .Then(Op.put(b, bytes("3"), PutOption.DEFAULT), Op.get(b, GetOption.DEFAULT))
                .commit());
        same("the transaction", true, txn.isSucceeded());
        same("a read after a write in it", "3", txn.getGetResponses().get(0).getKvs().get(0).getValue().toString(UTF_8));
        var gone = done(kv.delete(bytes(PREFIX + "keys/"), DeleteOption.builder().isPrefix(true).withPrevKV(true).build()));
        same("deleted keys", 2L, gone.getDeleted());
        same("their values", 2, gone.getPrevKvs().size());
        System.out.println("ok authentication, TLS, keys and transactions");
    }

    private static void locks(Client client) throws Exception {
        long lease = done(client.getLeaseClient().grant(60)).getID();
        long other = done(client.getLeaseClient().grant(60)).getID();
        ByteSequence name = bytes(PREFIX + "lock");
        ByteSequence key = done(client.getLockClient().lock(name, lease)).getKey();
        var waits = client.getLockClient().lock(name, other);
        same("a second owner", false, waits.isDone());
        done(client.getLockClient().unlock(key));
        done(client.getLockClient().unlock(done(waits).getKey()));

        ByteSequence election = bytes(PREFIX + "election");
        var leader = done(client.getElectionClient().campaign(election, lease, bytes("one"))).getLeader();
        var seen = done(client.getElectionClient().leader(election)).getKv();
        same("the leader", "one", seen.getValue().toString(UTF_8));
        done(client.getElectionClient().resign(leader));
        done(client.getLeaseClient().revoke(lease));
        done(client.getLeaseClient().revoke(other));
        System.out.println("ok locks and elections");
    }

    private static void failover(Client client) throws Exception {
        ByteSequence prefix = bytes(PREFIX + "watched/");
        KV kv = client.getKVClient();
        long first = done(kv.put(bytes(PREFIX + "watched/first"), bytes("x"))).getHeader().getRevision();
        var watch = new SteadyWatch(client, prefix, first);
        // A watcher that is still catching up may get several revisions in one response.
        watch.receiveThrough(first);
        burst(kv, watch);

        long lease = done(client.getLeaseClient().grant(9)).getID();
        var leased = PutOption.builder().withLeaseId(lease).build();
        done(kv.put(bytes(PREFIX + "watched/leased"), bytes("x"), leased));
        var beat = new AtomicLong(System.nanoTime());
        var renewals = client.getLeaseClient().keepAlive(lease, Observers.observer(response -> beat.set(System.nanoTime())));

        var killing = new ProcessBuilder(System.getenv("KILL_ALL")).inheritIO().start();
        for (int count = 0; killing.isAlive(); count++) {
            write(kv, bytes(PREFIX + "watched/" + count % 10), bytes("x"));
            Thread.sleep(20);
        }
        same("killing the members", 0, killing.exitValue());
        long ended = System.nanoTime();
        while (beat.get() - ended < 0) {
            same("time is left for a renewal of the lease", true, System.nanoTime() < END);
            Thread.sleep(20);
        }
        renewals.close();
        long last = done(client.getLeaseClient().revoke(lease)).getHeader().getRevision();
        watch.receiveThrough(last);

        // The watch has lost and repeated nothing if each key's versions run 1, 2, 3, and so on.
        Map<String, Long> versions = new HashMap<>();
        long revision = 0;
        for (WatchEvent event : watch.received) {
            KeyValue now = event.getKeyValue();
            String key = now.getKey().toString(UTF_8);
            same("revision " + now.getModRevision() + " comes after " + revision, true, now.getModRevision() > revision);
            revision = now.getModRevision();
            if (event.getEventType() == WatchEvent.EventType.DELETE) {
                same("the only deleted key", PREFIX + "watched/leased", key);
                same("its revision", last, revision);
                versions.remove(key);
            } else {
                same("the version of " + key, versions.merge(key, 1L, Long::sum), now.getVersion());
            }
        }
        watch.close();
        Map<String, Long> kept = new HashMap<>();
        for (KeyValue now : done(kv.get(prefix, GetOption.builder().isPrefix(true).build())).getKvs()) {
            kept.put(now.getKey().toString(UTF_8), now.getVersion());
        }
        same("the keys", kept, versions);
        System.out.println("ok lease and watch, while each member was killed");
    }

    /** Writes a large value, and then many keys concurrently. */
    private static void burst(KV kv, SteadyWatch watch) throws Exception {
        ByteSequence large = bytes("x".repeat(1_000_000));
        watch.receiveThrough(write(kv, bytes(PREFIX + "watched/large"), large));
        same("the large value is intact", true, large.equals(watch.newest().getValue()));

        List<Callable<Long>> puts = new ArrayList<>();
        for (int number = 0; number < Integer.parseInt(System.getenv("BURST")); number++) {
            ByteSequence key = bytes(PREFIX + "watched/burst/" + number);
            puts.add(() -> write(kv, key, bytes("x")));
        }
        long last = 0;
        for (var put : Executors.newCachedThreadPool().invokeAll(puts)) {
            last = Math.max(last, put.get());
        }
        while (watch.newest().getModRevision() < last) {
            same("the revisions in one response", 1, watch.receive().getEvents().size());
        }
        System.out.println("ok a large value and a burst");
    }

    /**
     * A prefix watch that we restart after the last header's revision whenever the connection is lost.
     *
     * <p>jetcd 0.8.6 doesn't resume watches reliably, even against etcd. It gives up if it notices
     * the loss while sending, and it skips events if the next connection fails before they arrive.
     */
    private static final class SteadyWatch implements AutoCloseable {
        final List<WatchEvent> received = new ArrayList<>();
        private final BlockingQueue<WatchResponse> responses = new LinkedBlockingQueue<>();
        /** Serializes the starting and closing of watchers. */
        private final ScheduledExecutorService starter = Executors.newSingleThreadScheduledExecutor();
        private final Client client;
        private final ByteSequence prefix;
        private volatile long next;
        private Watch.Watcher watcher;

        SteadyWatch(Client client, ByteSequence prefix, long first) {
            this.client = client;
            this.prefix = prefix;
            this.next = first;
            starter.execute(this::start);
        }

        /** Waits for the next response, and adds its events to {@code received}. */
        WatchResponse receive() throws InterruptedException {
            WatchResponse response = responses.poll(30, SECONDS);
            same("an event within 30 s", true, response != null);
            received.addAll(response.getEvents());
            return response;
        }

        void receiveThrough(long revision) throws InterruptedException {
            while (received.isEmpty() || newest().getModRevision() < revision) {
                receive();
            }
        }

        KeyValue newest() {
            return received.get(received.size() - 1).getKeyValue();
        }

        private void start() {
            if (watcher != null) {
                watcher.close();
            }
            var lost = new AtomicBoolean();
            var options = WatchOption.builder().isPrefix(true).withRevision(next).build();
            watcher = client.getWatchClient().watch(prefix, options, Watch.listener(response -> {
                if (!lost.get()) {
                    responses.add(response);
                    next = response.getHeader().getRevision() + 1;
                }
            }, connection -> {
                if (!lost.getAndSet(true)) {
                    starter.schedule(this::start, 100, MILLISECONDS);
                }
            }));
        }

        @Override
        public void close() throws Exception {
            starter.submit(() -> watcher.close()).get(30, SECONDS);
            starter.shutdownNow();
        }
    }

    /** Retries a put until it succeeds, so the put may be applied more than once. Returns its revision. */
    private static long write(KV kv, ByteSequence key, ByteSequence value) throws InterruptedException {
        while (true) {
            try {
                return kv.put(key, value).get(3, SECONDS).getHeader().getRevision();
            } catch (ExecutionException | java.util.concurrent.TimeoutException failure) {
                same("a write succeeds in time, not only " + failure, true, System.nanoTime() < END);
                Thread.sleep(20);
            }
        }
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    private static <T> T done(CompletableFuture<T> call) throws Exception {
        return call.get(30, SECONDS);
    }

    private static void rejected(String what, String reason, CompletableFuture<?> call) throws Exception {
        try {
            call.get(30, SECONDS);
        } catch (ExecutionException rejection) {
            same(what + ": " + rejection, true, rejection.toString().contains(reason));
            return;
        }
        throw new AssertionError(what + " was accepted");
    }

    private static void same(String what, Object expected, Object got) {
        if (!java.util.Objects.equals(expected, got)) {
            throw new AssertionError(what + ": expected " + expected + ", got " + got);
        }
    }
}
