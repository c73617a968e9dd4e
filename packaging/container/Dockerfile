# PostgreSQL with pg_ha. In the root of the repository:
#
#     docker build -f packaging/container/Dockerfile -t pg_ha .
#
# `cargo xtask image` uses this file too, with what it has built on the host in place of the stage "compiled".

# A Debian system. The programs must be built against its C library or an older one.
ARG BASE_IMAGE=debian:12-slim
ARG RUST_IMAGE=rust:1.100-slim-bookworm
ARG PG_MAJOR=15
ARG FILES=compiled

FROM ${RUST_IMAGE} AS compiled
ARG PG_MAJOR
COPY packaging/container/install-postgresql.sh /tmp/
RUN sh /tmp/install-postgresql.sh "$PG_MAJOR" "postgresql-server-dev-$PG_MAJOR" \
        libicu-dev libpq-dev libssl-dev libzstd-dev libclang-dev clang pkg-config make
WORKDIR /source
COPY . .
RUN export PG_CONFIG="/usr/lib/postgresql/$PG_MAJOR/bin/pg_config" \
    && make && make install DESTDIR=/files \
    && strip --strip-debug /files/usr/lib/postgresql/*/*/*

FROM scratch AS prebuilt
COPY files /files

FROM ${FILES} AS files

FROM ${BASE_IMAGE}
ARG PG_MAJOR
COPY packaging/container/install-postgresql.sh /tmp/
# User, group and locale are those of Docker's postgres image. libnss-wrapper gives any other user a name,
# and pgBackRest takes backups to S3. In a base with systemd, another group has that number too.
# Debian keeps only the locales of /etc/locale.gen when a derived image reconfigures them.
# Without /etc/postgresql, no data directory is taken for one of Debian's clusters.
RUN sh /tmp/install-postgresql.sh "$PG_MAJOR" locales libnss-wrapper xz-utils zstd pgbackrest ca-certificates \
    && groupmod --non-unique --gid 999 postgres && usermod --uid 999 postgres \
    && echo 'en_US.UTF-8 UTF-8' >>/etc/locale.gen && locale-gen \
    && rm -rf /tmp/install-postgresql.sh /etc/postgresql /var/lib/postgresql /var/log/postgresql /var/run/postgresql \
        /etc/ssl/private/ssl-cert-snakeoil.key \
    && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql /var/run/postgresql \
    && mkdir /docker-entrypoint-initdb.d
COPY --from=files /files/ /

ENV PG_MAJOR=${PG_MAJOR} \
    PATH=/usr/lib/postgresql/${PG_MAJOR}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    LANG=en_US.utf8 \
    HOME=/var/lib/postgresql \
    PGDATA=/var/lib/postgresql/data
LABEL org.opencontainers.image.title="pg_ha" \
      org.opencontainers.image.description="PostgreSQL with automatic failover and multi-master replication"
USER 999:999
VOLUME /var/lib/postgresql
EXPOSE 5432 6432 6433 6434 6435
STOPSIGNAL SIGINT
HEALTHCHECK --interval=5s --start-period=60s CMD ["pg_ha", "run", "--check"]
ENTRYPOINT ["pg_ha", "run"]
CMD ["postgres"]
