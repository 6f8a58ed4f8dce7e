"""Load tests with Locust. See loadtests/README.md.

This file must not import Locust or gevent, because ``run`` belongs to this package and has to run without them.
"""
