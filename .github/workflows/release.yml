name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

jobs:
  dist:
    runs-on: ubuntu-24.04 # It has helm, a C compiler, npm, gem and JDK 17.
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make dist dist-clients
      - name: Check that the package and the chart have the tag's version
        run: ls "dist/holdfast_locks-${GITHUB_REF_NAME#v}.tar.gz" "dist/holdfast-${GITHUB_REF_NAME#v}.tgz"
      - name: Build a wheel of PySyncObj, which publishes none
        run: .venv/bin/pip wheel --no-deps --wheel-dir dist -c constraints.txt pysyncobj
        env:
          PIP_CONSTRAINT: build-constraints.txt
          PIP_BUILD_CONSTRAINT: build-constraints.txt
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          # The compiled wheel of make dist needs this machine's C library. The next job builds portable ones.
          path: |
            dist/*
            !dist/*-linux_*.whl
          if-no-files-found: error

  wheels:
    needs: dist
    strategy:
      matrix:
        python: [cp311, cp312, cp313, cp314, cp315]
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Compile the source archive, and take a lock with the wheel
        run: pipx run cibuildwheel==4.4.0 --output-dir wheels dist/*.tar.gz
        env:
          CIBW_BUILD: ${{ matrix.python }}-manylinux_*
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.python }}-${{ matrix.runner }}
          path: wheels/*.whl
          if-no-files-found: error

  image:
    needs: wheels # Publish nothing unless all packages work.
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
      id-token: write # to sign the provenance
      attestations: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build -f infra/docker/Dockerfile -t holdfast .
      - name: Take a lock in the image
        run: docker run --rm holdfast up --nodes 1 --data data -- holdfast lock release -- true
      - name: Push the image
        id: push
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          image="$name:${GITHUB_REF_NAME#v}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker tag holdfast "$image"
          docker push "$image"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq -er .digest)
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >>"$GITHUB_OUTPUT"
        env:
          TOKEN: ${{ github.token }}
      - uses: actions/attest-build-provenance@v3
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true

  publish:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write # to create the release
      id-token: write # to sign the provenance
      attestations: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/*
      - name: Create the release
        run: |
          changelog="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md"
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes "See the [changelog]($changelog)."
        env:
          GH_TOKEN: ${{ github.token }}
