"""Tests specific to the Java client in ``clientsdk/languages/java``."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.optional import needs

from .scenario import CLIENTS, Program, await_free, break_lock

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
                // The client's threads end with the loss.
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


def test_close_throws_only_for_a_loss_that_the_program_has_not_observed(cluster, tmp_path):
    names = ["held", "isDone", "join", "get", "getNow", "callback", "late-callback", "unobserved"]
    (tmp_path / "Main.java").write_text(PROGRAM)
    subprocess.run(["javac", "-d", tmp_path, CLIENTS / "java/Holdfast.java", tmp_path / "Main.java"], check=True)
    with Program(["java", "-cp", tmp_path, "Main", *names], cluster) as running:
        for name in names:
            running.token()
            break_lock(cluster, name)
            await_free(cluster, name)
            assert running.said() == ("forced" if name == "unobserved" else "returned"), name
