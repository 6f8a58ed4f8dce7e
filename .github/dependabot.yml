version: 2
updates:
  - package-ecosystem: pip
    directory: /
    schedule:
      interval: monthly
    # The lower bounds in pyproject.toml are the oldest versions that work, so they must not follow the pins.
    versioning-strategy: increase-if-necessary
    ignore:
      - dependency-name: setuptools # build-constraints.txt must keep a version that builds PySyncObj.
    groups:
      python:
        patterns: ["*"]
        exclude-patterns: [pysyncobj, "grpcio*"] # The servers use their internals, so an update needs its own review.
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
  - package-ecosystem: docker
    directories: [/infra/docker, /infra/kubernetes/components/tracing]
    schedule:
      interval: monthly
    ignore:
      - dependency-name: python # The image has the oldest supported Python, with which CI tests.
  - package-ecosystem: docker-compose
    directory: /infra/docker
    schedule:
      interval: monthly
