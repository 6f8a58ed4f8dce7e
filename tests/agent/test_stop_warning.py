"""An agent that is stopped under holders says that their locks are at risk."""


def test_agent_warns_if_it_stops_while_a_process_holds_a_lock(agent):
    agent.client().acquire("held at the stop")
    assert agent.stop() == 0
    assert "stopping while processes hold locks" in agent.said()
