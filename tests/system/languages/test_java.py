"""Tests specific to the Java client in ``clientsdk/languages/java``."""

from __future__ import annotations

import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import trustme

from tests.support.optional import needs
from tests.system.integration.examples import blocks

from .options import OptionTests
from .scenario import CLIENTS, PATIENCE_S, Program, await_free, break_lock

pytestmark = [needs("javac"), pytest.mark.long]

PROGRAM = """
import java.time.Duration;

class Main {
    public static void main(String[] arguments) throws Exception {
        var holdfast = new Holdfast();
        var ttl = Duration.ofMinutes(2);
        for (var name : arguments) {
            var outcome = "returned";
            try (var lock = holdfast.hold(name, ttl, ttl)) {
                var loss = lock.lost();
                if (name.equals("callback")) loss.thenAccept(reason -> {});
                if (!lock.held() || loss.isDone()) throw new AssertionError();
                System.out.println("held " + lock.token());
                // The keeper ends with the loss.
                for (var thread : Thread.getAllStackTraces().keySet()) {
                    if (thread.getName().equals("holdfast")) thread.join();
                }
                switch (name) {
                    case "held" -> lock.held();
                    case "isDone" -> loss.isDone();
                    case "join" -> loss.join();
                    case "get" -> loss.get();
                    case "getNow" -> loss.getNow("");
                    case "late-callback" -> loss.thenAccept(reason -> {});
                }
            } catch (Holdfast.LockLost lost) {
                outcome = lost.reason();
            }
            System.out.println(outcome);
        }
    }
}
"""


def build(source, folder, package=""):
    """Compile a program with ``Holdfast.java`` alone, and return its command."""
    (folder / "Main.java").write_text(source)
    (folder / "Holdfast.java").write_text(package + (CLIENTS / "java/Holdfast.java").read_text())
    subprocess.run(["javac", "-d", ".", "Holdfast.java", "Main.java"], cwd=folder, check=True)
    return ["env", "LC_ALL=C.UTF-8", "java", "-XX:TieredStopAtLevel=1", "-cp", folder, "Main"]


def test_close_throws_only_for_a_loss_that_the_program_has_not_observed(cluster, tmp_path):
    names = ["held", "isDone", "join", "get", "getNow", "callback", "late-callback", "unobserved"]
    with Program([*build(PROGRAM, tmp_path), *names], cluster) as running:
        for name in names:
            running.token()
            break_lock(cluster, name)
            await_free(cluster, name)
            assert running.said() == ("forced" if name == "unobserved" else "returned"), name


OPTIONS = """
import holdfast.Holdfast;
import java.time.Duration;
import java.util.HexFormat;

class Main {
    public static void main(String[] args) throws Exception {
        try {
            if (args[0].equals("get")) get(args[1]);
            else hold(args);
        } catch (Holdfast.Problem problem) {
            System.out.println(problem.code());
        } catch (InterruptedException cancelled) {
            Thread.sleep(60_000);
        }
    }

    static void get(String name) throws Exception {
        var s = new Holdfast().get(name);
        System.out.printf("%s %s %d %d %d%n", s.name(), s.held(), s.holderCount(), s.waiters(), s.capacity());
        for (var h : s.holders()) {
            var metadata = HexFormat.of().formatHex(h.metadata().getBytes("UTF-8"));
            System.out.printf("%d %s %d %d x%s%n", h.token(), h.mode(), h.permits(), h.pid(), metadata);
        }
    }

    static void hold(String[] args) throws Exception {
        var mode = args[2].equals("shared") ? Holdfast.Options.shared()
            : Holdfast.Options.permits(Integer.parseInt(args[3]), Integer.parseInt(args[4]));
        var main = Thread.currentThread();
        var input = new java.util.Scanner(System.in);
        if (args[0].equals("cancel")) new Thread(() -> { input.nextLine(); main.interrupt(); }).start();
        var minute = Duration.ofMinutes(1);
        try (var lock = new Holdfast().hold(args[1], minute, minute, mode.withMetadata(args[5]))) {
            System.out.println("held " + lock.token());
            input.hasNextLine();
        }
    }
}
"""


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    return build(OPTIONS, tmp_path_factory.mktemp("options"), "package holdfast;")


class TestOptions(OptionTests):
    """The program imports the client from a package."""


class RefusingHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        body = b'{"type": "urn:holdfast:error:forbidden", "code": "forbidden"}'
        self.wfile.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))


@needs("openssl")
def test_private_ca_keeps_the_client_certificate_of_the_key_store(command, cluster, tmp_path):
    ca, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(context)
    ca.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert("client.example").private_key_and_cert_chain_pem.write_to_path(tmp_path / "client.pem")
    export = ["openssl", "pkcs12", "-export", "-in", "client.pem", "-out", "client.p12", "-passout", "pass:secret"]
    subprocess.run(export, cwd=tmp_path, check=True)
    variables = {
        "HOLDFAST_CA": str(tmp_path / "ca.pem"),
        "JAVA_TOOL_OPTIONS": f"-Djavax.net.ssl.keyStore={tmp_path}/client.p12 -Djavax.net.ssl.keyStorePassword=secret",
    }
    with HTTPServer(("127.0.0.1", 0), RefusingHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            with Program(
                [*command, "get", "x"], cluster, f"https://127.0.0.1:{server.server_port}", **variables
            ) as run:
                assert run.said() == "forbidden"
        finally:
            server.shutdown()


def test_semaphore_and_checkpoint_in_the_readme_run(cluster, tmp_path):
    _, semaphore, checkpoint, *_ = blocks((CLIENTS / "java/README.md").read_text(), "java")
    example = semaphore + 2 * checkpoint
    main = f"public static void main(String[] args) throws Exception {{ var holdfast = new Holdfast(); {example} }}"
    with Program(build(f"import java.time.Duration; class Main {{ {main} }}", tmp_path), cluster) as running:
        assert running.said().startswith("report 7 on ")
        assert running.said().startswith("continuing after ")
        assert running.said() == 'continuing after "order 1700"'
        assert running.process.wait(PATIENCE_S) == 0  # Other examples need its permit.


SPRING_JARS = [
    Path(f"/usr/share/java/{name}.jar")
    for name in ("commons-logging", *(f"spring3-{part}" for part in ("core", "beans", "context", "aop", "expression")))
]
SPRING = """
import java.time.*;
import java.util.*;
import java.util.concurrent.ScheduledFuture;
import org.springframework.context.support.StaticApplicationContext;
import org.springframework.scheduling.Trigger;
import org.springframework.scheduling.annotation.*;
import org.springframework.scheduling.concurrent.ConcurrentTaskScheduler;
import org.springframework.scheduling.support.SimpleTriggerContext;

public class Main {
    final Recipes recipes = new Recipes(new Holdfast());

    EXAMPLE

    void sendInvoices(long token) {
        System.out.println("sent");
    }

    /** Prints the first time after a Friday's run, and fires twice without waiting for it. */
    public static class Timer extends ConcurrentTaskScheduler {
        @Override
        public ScheduledFuture<?> schedule(Runnable task, Trigger trigger) {
            var friday = Date.from(Instant.parse("2027-03-26T05:00:01Z"));
            System.out.println(trigger.nextExecutionTime(new SimpleTriggerContext(friday, friday, friday)).toInstant());
            task.run();
            task.run();
            return null;
        }
    }

    public static void main(String[] args) {
        try (var context = new StaticApplicationContext()) {
            context.registerSingleton("scheduling", ScheduledAnnotationBeanPostProcessor.class);
            context.registerSingleton("timer", Timer.class);
            context.registerSingleton("billing", Main.class);
            context.refresh();
        }
    }
}
"""


def run_with_recipes(source, cluster, folder, jars=()):
    """Run a program with both files of the client, and return its lines."""
    (folder / "Main.java").write_text(source)
    path = ":".join(map(str, [folder, *jars]))
    subprocess.run(["javac", "-cp", path, "-d", folder, folder / "Main.java", *CLIENTS.glob("java/*.java")], check=True)
    with Program(["java", "-XX:TieredStopAtLevel=1", "-cp", path, "Main"], cluster) as running:
        lines = list(iter(running.said, "(the end)"))
        assert running.process.wait(PATIENCE_S) == 0, lines
        return lines


@needs(lambda: "" if all(jar.exists() for jar in SPRING_JARS) else "libspring-context-java is not installed")
def test_example_for_spring_runs_once_when_its_timer_fires_twice(cluster, tmp_path):
    pages = [CLIENTS / "java/README.md", *CLIENTS.parents[1].glob("docs/guide/*.md")]
    (example,) = {text for page in pages for text in blocks(page.read_text(), "java") if "@Scheduled" in text}
    source = SPRING.replace("EXAMPLE", example.replace('"billing"', '"billing in Spring"'))
    assert run_with_recipes(source, cluster, tmp_path, SPRING_JARS) == ["2027-03-29T04:00:00Z", "sent"]


def test_recipes_follow_javas_habits(cluster, tmp_path):
    source = Path(__file__).with_name("Habits.java").read_text()
    assert run_with_recipes(source, cluster, tmp_path) == ["jobs", "elections", "observers"]


def test_closing_a_client_ends_its_calls_and_threads_but_frees_no_lock(cluster, tmp_path):
    source = Path(__file__).with_name("Closing.java").read_text()
    assert run_with_recipes(source, cluster, tmp_path) == ["calls", "locks", "threads"]
