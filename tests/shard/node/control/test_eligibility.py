"""The comparison of a node's routers with those of its peers. Each letter stands for a router."""

from string import ascii_letters

import pytest

from holdfast_shard.node.control.eligibility import why_unreached

FIFTY = ascii_letters[:50]


@pytest.mark.parametrize("is_starting", [False, True])
@pytest.mark.parametrize(
    ("own", "peers", "why"),
    [
        ("", [], ""),
        ("", ["", ""], ""),
        ("", ["a", "a"], "is reached by 0 of 1 routers"),
        ("", ["ab", ""], "is reached by 0 of 2 routers"),
        ("a", ["ab", "ab"], ""),
        ("a", ["abc", "abc"], "is reached by 1 of 3 routers"),
        ("ab", ["bc", "ac"], ""),
        (FIFTY[:25], [FIFTY, FIFTY], ""),
        (FIFTY[:24], [FIFTY, FIFTY], "is reached by 24 of 50 routers"),
    ],
)
def test_node_needs_half_as_many_routers_as_any_peer(own, peers, why, is_starting):
    assert why_unreached(own, peers, is_starting=is_starting) == why


@pytest.mark.parametrize(("own", "peers"), [("ab", ["ab", "abc"]), ("a", ["b", "c"])])
def test_only_a_starting_node_waits_for_a_router_with_one_node_left(own, peers):
    assert "only one other node" in why_unreached(own, peers, is_starting=True)
    assert why_unreached(own, peers, is_starting=False) == ""
