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
        try (var lock = holdfast.hold("noticed", ttl, ttl)) {
            System.out.println("held " + lock.token());
            while (lock.held()) Thread.sleep(20);
        } catch (Holdfast.LockLost lost) {
            System.out.println(lost.reason());
        }
        try (var lock = holdfast.hold("unnoticed", ttl, ttl)) {
            System.out.println("held " + lock.token());
            // The client's threads end with the loss.
            for (var thread : Thread.getAllStackTraces().keySet()) {
                if (thread.getName().equals("holdfast")) thread.join();
            }
        } catch (Holdfast.LockLost lost) {
            System.out.println(lost.reason());
        }
    }
}
"""


def test_close_throws_if_the_lock_was_lost_even_when_the_program_already_knows(cluster, tmp_path):
    (tmp_path / "Main.java").write_text(PROGRAM)
    subprocess.run(["javac", "-d", tmp_path, CLIENTS / "java/Holdfast.java", tmp_path / "Main.java"], check=True)
    with Program(["java", "-cp", tmp_path, "Main"], cluster) as running:
        for name in ("noticed", "unnoticed"):
            running.token()
            break_lock(cluster, name)
            await_free(cluster, name)
            assert running.said() == "forced"
