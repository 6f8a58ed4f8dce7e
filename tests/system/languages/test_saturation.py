"""One lock gets twice the requests that it can serve, so that its first waiter is always about to give up.

For a minute, each program starts a request every 50 ms. It has a deadline of 2 s, a TTL of an hour and 100 ms of work.
The program prints ``served`` for each grant, and ``done`` after the last deadline. It then stays alive.
"""

from __future__ import annotations

import subprocess
import sys
import time
from itertools import pairwise

import pytest

from tests.support.optional import needs

from .scenario import CLIENTS, Program, await_free, build_go

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.timeout(300)]

GO = """
package main
import ("context"; "example/holdfast"; "fmt"; "time")
func main() {
	for i := 0; i < 1200; i++ {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
			defer cancel()
			holdfast.Client{}.WithLock(ctx, "go", holdfast.Options{TTL: time.Hour, Wait: time.Minute}, work)
		}()
		time.Sleep(50 * time.Millisecond)
	}
	time.Sleep(2 * time.Second); fmt.Println("done"); time.Sleep(time.Hour)
}
func work(*holdfast.Lock) error { fmt.Println("served"); time.Sleep(100 * time.Millisecond); return nil }
"""
JAVA = """
import java.time.Duration;
import java.util.concurrent.*;
public class Requests {
    public static void main(String[] args) throws Exception {
        var holdfast = new Holdfast();
        var threads = Executors.newScheduledThreadPool(100);
        for (int i = 0; i < 1200; i++) {
            var request = threads.submit(() -> {
                try (var lock = holdfast.hold("java", Duration.ofHours(1), Duration.ofMinutes(1))) {
                    System.out.println("served");
                    return new CompletableFuture<>().completeOnTimeout(0, 100, TimeUnit.MILLISECONDS).join();
                }
            });
            threads.schedule(() -> request.cancel(true), 2, TimeUnit.SECONDS);
            Thread.sleep(50);
        }
        Thread.sleep(2000);
        System.out.println("done");
    }
}
"""
RUBY = f"""
require '{CLIENTS}/ruby/holdfast'
$stdout.sync = true
work = proc {{ Thread.handle_interrupt(Object => :never) {{ print "served\\n"; sleep 0.1 }} }}
1200.times do
  Thread.new {{ Timeout.timeout(2) {{ Holdfast.new.hold('ruby', ttl: 3600, wait: 60, &work) }} rescue nil }}
  sleep 0.05
end
sleep 2; print "done\\n"; sleep
"""
JAVASCRIPT = f"""
import {{ Holdfast }} from '{CLIENTS}/javascript/holdfast.mjs'
import {{ setTimeout as sleep }} from 'node:timers/promises'
const holdfast = new Holdfast()
for (let i = 0; i < 1200; i++, await sleep(50)) {{
  const options = {{ ttlMs: 3_600_000, waitMs: 60_000, signal: AbortSignal.timeout(2000) }}
  holdfast.withLock('javascript', options, () => (console.log('served'), sleep(100))).catch(() => {{}})
}}
await sleep(2000); console.log('done'); await sleep(3_600_000)
"""
GRPC = """
import asyncio, os, sys, grpc
from holdfast.v1.locks_pb2 import AcquireRequest
from tests.router.grpc.calling import Api
async def request(api, delay_s):
    await asyncio.sleep(delay_s)
    response = await api.locks("Acquire", AcquireRequest(name="grpc", ttl={"seconds": 3600}, wait={"seconds": 60}), 2)
    print("served")
    await asyncio.sleep(0.1)
    await api.release(response.grant)
async def main():
    api = Api(grpc.aio.insecure_channel(sys.argv[1]), os.environ["HOLDFAST_API_KEY"])
    await asyncio.gather(*(request(api, i / 20) for i in range(1200)), return_exceptions=True)
    print("done")
asyncio.run(main())
"""


def command_of(name, cluster, folder):
    if name == "go":
        return [build_go(GO, folder)]
    if name == "java":
        (folder / "Requests.java").write_text(JAVA)
        subprocess.run(["javac", "-d", folder, CLIENTS / "java/Holdfast.java", folder / "Requests.java"], check=True)
    return {
        "java": ["java", "-cp", folder, "Requests"],
        "ruby": ["ruby", "-e", RUBY],
        "javascript": ["node", "--input-type=module", "-e", JAVASCRIPT],
        "grpc": [sys.executable, "-u", "-c", GRPC, cluster.grpc_address],
    }[name]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("go", marks=needs("go")),
        pytest.param("java", marks=needs("javac")),
        pytest.param("ruby", marks=needs("ruby")),
        pytest.param("javascript", marks=needs("node")),
        "grpc",
    ],
)
def test_saturated_lock_keeps_serving_and_is_free_at_the_end(cluster, name, tmp_path):
    with Program(command_of(name, cluster, tmp_path), cluster) as program:
        grants = [time.monotonic() for _ in iter(program.said, "done")]
        longest_gap_s = max(later - earlier for earlier, later in pairwise([*grants, time.monotonic()]))
        print(f"{name}: {len(grants)} of 1200 served, longest gap {longest_gap_s:.2f} s")
        assert longest_gap_s < 5
        await_free(cluster, name)
