// Java's jetcd on a cluster of three whose leader is killed half way.
//
// Run by tests/it/clients.rs as `java -ea Main.java URL,URL,URL`: prints `kill N` when member N is to be killed, and goes on
// when a line comes back.

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchResponse;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Consumer;
import java.util.function.Supplier;

public class Main {
    static final int PATIENCE_S = 60;

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    /** Tries until it works, through an election. */
    static <T> T eventually(Supplier<Future<T>> attempt) throws Exception {
        long begun = System.nanoTime();
        while (true) {
            try {
                return attempt.get().get(PATIENCE_S, SECONDS);
            } catch (ExecutionException error) {
                if (System.nanoTime() - begun > SECONDS.toNanos(PATIENCE_S)) throw error;
                Thread.sleep(50);
            }
        }
    }

    /** The place in urls of the member that leads. */
    static int leader(Client client, String[] urls) throws Exception {
        for (int place = 0; place < urls.length; place++) {
            var status = client.getMaintenanceClient().statusMember(urls[place]).get();
            if (status.getLeader() == status.getHeader().getMemberId()) return place;
        }
        throw new AssertionError("nobody leads");
    }

    public static void main(String[] arguments) throws Exception {
        String[] urls = arguments[0].split(",");
        Client client = Client.builder().endpoints(urls).build();
        var kv = client.getKVClient();
        long lease = client.getLeaseClient().grant(120).get().getID();
        var lock = client.getLockClient().lock(bytes("java/gate"), lease).get();

        var seen = new LinkedBlockingQueue<ByteSequence>();
        Consumer<WatchResponse> collect = response -> response.getEvents().forEach(event -> seen.add(event.getKeyValue().getKey()));
        client.getWatchClient().watch(bytes("java/w/"), WatchOption.builder().isPrefix(true).withRevision(1).build(), collect);

        System.out.println("kill " + leader(client, urls));
        System.in.read();

        for (int number = 0; number < 20; number++) {
            var key = bytes("java/w/" + number);
            var isNew = new Cmp(key, Cmp.Op.EQUAL, CmpTarget.version(0));
            eventually(() -> kv.txn().If(isNew).Then(Op.put(key, bytes("x"), PutOption.DEFAULT)).commit());
            var event = seen.poll(PATIENCE_S, SECONDS);
            assert key.equals(event) : event + " in place of " + key;
        }
        var held = eventually(() -> kv.get(lock.getKey()));
        assert held.getCount() == 1 : "the lock outlives the leader";
        System.out.println("done");
        System.exit(0);
    }
}
