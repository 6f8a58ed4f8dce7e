"""The clients that repeat the reason of a break do not let it forge a log line or control a terminal."""

from __future__ import annotations

from pathlib import Path

import pytest

import holdfast.sync
from tests.support.optional import needs

from .scenario import Program, php_curl

pytestmark = pytest.mark.long

CLIENTS = Path(__file__).parents[3] / "clientsdk/languages"
JAVASCRIPT = f"""
import {{ Holdfast }} from '{CLIENTS}/javascript/holdfast.mjs'
await new Holdfast().withLock(process.env.NAME, {{}}, ({{ signal, token }}) => new Promise((resolve) => {{
  signal.addEventListener('abort', resolve)
  console.log('held', token)
}})).catch((error) => console.log(error.message))
"""
PHP = f"""
require '{CLIENTS}/php/Holdfast.php';
try {{
    (new Holdfast\\Client())->withLock(getenv('NAME'), function ($lock) {{
        echo "held $lock->token\\n";
        while ($lock->held()) usleep(20_000);
    }});
}} catch (Holdfast\\LockLost $lost) {{
    echo $lost->getMessage(), "\\n";
}}
"""
SHELL = f""". {CLIENTS}/shell/holdfast.sh; holdfast_lock "$NAME" -- sh -c 'echo held 1; exec sleep 600' 2>&1"""


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(["node", "--input-type=module", "-e", JAVASCRIPT], marks=needs("node"), id="javascript"),
        pytest.param(["php", "-r", PHP], marks=needs("php", php_curl), id="php"),
        pytest.param(["sh", "-c", SHELL], marks=needs("curl"), id="shell"),
    ],
)
def test_message_of_a_loss_has_no_control_characters(cluster, command):
    name, environment = f"controls-{command[0]}", cluster.environment
    with (
        Program(command, cluster, NAME=name) as program,
        holdfast.sync.connect(environment["HOLDFAST_URL"], api_key=cluster.api_key) as client,
    ):
        program.token()
        client.force_release(name, reason="ü—\n\x1b[2J\x7f\x9b\u2028\u202e\u2066end")
        message = program.said()
    assert message.isprintable()
    assert "ü—" in message
    assert "end" in message
