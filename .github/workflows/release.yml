# A tag such as v1.2.3 publishes the packages, the source, the image and the chart. docs/internals/releasing.md has the
# steps around it.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

env:
  DEBFULLNAME: ${{ vars.MAINTAINER_NAME }}
  DEBEMAIL: ${{ vars.MAINTAINER_EMAIL }}

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: packaging/release.sh check "${GITHUB_REF_NAME#v}"

  build:
    needs: check
    strategy:
      matrix:
        pg: [15, 16, 17, 18]
        arch: [amd64, arm64]
    runs-on: ${{ matrix.arch == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 120
    container:
      # The oldest system that the packages are for.
      image: rust:1.100-bookworm
      # podman needs the privileges, and storage that is not itself an overlay.
      options: --privileged --init --volume /var/lib/containers
    env:
      PG: ${{ matrix.pg }}
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install PostgreSQL and podman
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          sh packaging/container/install-postgresql.sh "$PG" "postgresql-server-dev-$PG" podman buildah runc
      - name: Build the packages
        run: SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) cargo xtask package --pg "$PG"
      - name: Run the smoke tests on them
        run: cargo verify --pg "$PG" --packages target/dist
      - name: Build the image
        run: cargo xtask image --pg "$PG" --no-build --tag "localhost/pg_ha:pg$PG-$ARCH" --output "image-pg$PG-$ARCH.tar"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-pg${{ matrix.pg }}-${{ matrix.arch }}
          path: target/dist
      - uses: actions/upload-artifact@v7
        with:
          name: image-pg${{ matrix.pg }}-${{ matrix.arch }}
          path: image-*.tar
          retention-days: 7

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: target/built
      - name: Name the version and the image
        run: |
          {
            echo "VERSION=${GITHUB_REF_NAME#v}"
            echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}"
          } >>"$GITHUB_ENV"
      - name: Collect the files
        run: packaging/release.sh collect "$VERSION" "$IMAGE" target/assets target/built/packages-*
      - name: Push the images
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for archive in target/built/image-*/image-*.tar; do
            variant=$(basename "$archive" .tar)
            variant=${variant#image-}
            docker load --input "$archive"
            docker tag "localhost/pg_ha:$variant" "$IMAGE:$VERSION-$variant"
            docker push "$IMAGE:$VERSION-$variant"
          done
          for directory in target/built/image-*-amd64; do
            major=${directory##*image-}
            name=$IMAGE:$VERSION-${major%-amd64}
            docker manifest create "$name" "$name-amd64" "$name-arm64"
            docker manifest push "$name"
          done
      # Last, so that a release never names an image that is missing.
      - name: Create the release
        run: |
          gh release create "$GITHUB_REF_NAME" target/assets/* --verify-tag --title "pg_ha $VERSION" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md). The images are \`$IMAGE:$VERSION-pgNN\`."
