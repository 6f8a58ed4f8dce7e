"""Programs that hold one lock, as a user would write them, and report what they see.

Each takes the arguments ``NAME TTL WAIT FINISH``, with times in whole seconds, and finds the service by the usual
variables. It acquires NAME and works until the file FINISH exists or the lock is lost. It then cleans up for 0.3 s and
releases the lock. SIGINT cancels the acquire. The program stays until its standard input ends, so that its exit cannot
release what it has left behind.

If the variable ``PYTEST_SAVES`` is set, the program loads the checkpoint before its work, and saves its token there.
After a loss, it tries to save ``late``.

A report is a line ``EVENT TIME [DETAILS]`` on standard output. TIME is in seconds of ``CLOCK_MONOTONIC``.

| event | meaning |
|---|---|
| ``granted TIME TOKEN`` | the acquire has returned |
| ``saved TIME [LOADED]`` | the save was acknowledged, and has replaced LOADED |
| ``saved_late TIME RESULT`` | ``refused`` if the late save failed because the lock is lost, or else what happened |
| ``relies TIME [DEADLINE]`` | the lock counted as held after TIME, and will until DEADLINE if the program knows one |
| ``lost TIME SIGNAL [REASON]`` | the loss was reported to the program, for example by ``held`` or ``on_lost`` |
| ``stopped TIME`` | the work and its clean-up have ended, and the release comes next |
| ``ended TIME OUTCOME`` | ``ok``, ``lost``, ``timeout``, ``cancelled``, or ``error`` and a message |
| ``repeated TIME RESULT`` | the response to a late copy of the acquire request |
"""
