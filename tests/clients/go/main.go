// Runs Go's clientv3 against three members, with a leader kill halfway through.
//
// tests/it/compat/clients.rs runs it as `over-go URL,URL,URL`. It prints `kill N` to have member N killed,
// and continues when it reads a line.
//
// tests/it/compat/endpoints.rs runs it as `over-go --write URL,URL [CA]`.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/pkg/transport"
)

const writes = 20

func must[T any](value T, err error) T {
	expect(err == nil, err)
	return value
}

func expect(holds bool, what any) {
	if !holds {
		log.Panic(what)
	}
}

// Returns the index of the leader in urls.
func leader(ctx context.Context, client *clientv3.Client, urls []string) int {
	for place, url := range urls {
		if status := must(client.Status(ctx, url)); status.Leader == status.Header.MemberId {
			return place
		}
	}
	panic("no leader")
}

// Writes a key exactly once, with retries.
func create(ctx context.Context, client *clientv3.Client, key string) {
	isNew := clientv3.Compare(clientv3.Version(key), "=", 0)
	for {
		_, err := client.Txn(ctx).If(isNew).Then(clientv3.OpPut(key, "x")).Commit()
		if err == nil {
			return
		}
		expect(ctx.Err() == nil, err)
		time.Sleep(50 * time.Millisecond)
	}
}

// Writes a key for each line of input.
func writeOnRequest(urls string, ca []string) {
	config := clientv3.Config{Endpoints: strings.Split(urls, ",")}
	if len(ca) > 0 {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: ca[0]}.ClientConfig())
	}
	client := must(clientv3.New(config))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		create(ctx, client, "clientv3")
		cancel()
		fmt.Println("ok")
	}
}

func main() {
	if os.Args[1] == "--write" {
		writeOnRequest(os.Args[2], os.Args[3:])
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	urls := strings.Split(os.Args[1], ",")
	client := must(clientv3.New(clientv3.Config{Endpoints: urls}))

	must(client.Put(ctx, "go/a", "first"))
	swapped := must(concurrency.NewSTM(client, func(stm concurrency.STM) error {
		stm.Put("go/a", stm.Get("go/a")+", second")
		return nil
	}))
	found := must(client.Get(ctx, "go/", clientv3.WithPrefix()))
	expect(string(found.Kvs[0].Value) == "first, second", found)

	mutex := concurrency.NewMutex(must(concurrency.NewSession(client, concurrency.WithTTL(30))), "go/gate")
	expect(mutex.Lock(ctx) == nil, "the lock is free")

	// This watch is at the leader, so the library has to resume it elsewhere.
	victim := leader(ctx, client, urls)
	watcher := must(clientv3.New(clientv3.Config{Endpoints: urls[victim : victim+1]}))
	from := clientv3.WithRev(swapped.Header.Revision)
	watch := watcher.Watch(ctx, "go/w/", clientv3.WithPrefix(), from, clientv3.WithCreatedNotify())
	expect((<-watch).Created, "the watch begins")
	watcher.SetEndpoints(urls...)

	fmt.Println("kill", victim)
	must(bufio.NewReader(os.Stdin).ReadString('\n'))

	for number := 0; number < writes; number++ {
		create(ctx, client, fmt.Sprint("go/w/", number))
	}
	for seen := 0; seen < writes; {
		response, isOpen := <-watch
		expect(isOpen && response.Err() == nil, response)
		for _, event := range response.Events {
			expect(string(event.Kv.Key) == fmt.Sprint("go/w/", seen), event)
			seen++
		}
	}
	expect(must(client.Txn(ctx).If(mutex.IsOwner()).Commit()).Succeeded, "the lock outlives the leader")
	expect(mutex.Unlock(ctx) == nil, "the lock is released")
	fmt.Println("done")
}
