# pg_ha for the PostgreSQL packages of PGDG, on Red Hat Enterprise Linux 9 and later and on its rebuilds:
#
#     rpmbuild -tb --define 'pgmajorversion 17' pg_ha-VERSION.tar.gz
#
# The build needs Rust 1.100 in the path, from any source, and downloads the crates of Cargo.lock.

%{!?pgmajorversion:%global pgmajorversion 18}
%{!?revision:%global revision 1}
%{!?_unitdir:%global _unitdir /usr/lib/systemd/system}
%global pginstdir /usr/pgsql-%{pgmajorversion}

# With this option the source is the archive of `cargo xtask package`, and nothing is compiled.
%bcond_with archive
%global archive pg_ha-%{version}-pg%{pgmajorversion}-linux-%{_target_cpu}

# Cargo.toml sets the optimization. The archive's files are stripped, and their symbols are in an archive of their own.
%undefine _auto_set_build_flags
%global debug_package %{nil}
%global _build_id_links none
# Only the server loads the library.
%global __provides_exclude_from ^%{pginstdir}/lib/

Name:           pg_ha_%{pgmajorversion}
Version:        0.9.0
Release:        %{revision}%{?dist}
Summary:        Automatic failover and multi-master replication for PostgreSQL %{pgmajorversion}
License:        PostgreSQL
Group:          Applications/Databases
%if %{with archive}
Source0:        %{archive}.tar.gz
%else
Source0:        pg_ha-%{version}.tar.gz
BuildRequires:  postgresql%{pgmajorversion}-devel
BuildRequires:  binutils clang clang-devel gcc make pkgconf-pkg-config
BuildRequires:  libicu-devel libzstd-devel openssl-devel
%endif
Requires:       postgresql%{pgmajorversion}-server
Recommends:     pg_ha

%description
A primary and its standbys elect a new primary by themselves, and several such
groups can all take writes. It needs no agent and no external store.

This package contains the extension and the programs that the server starts.

%package -n pg_ha
Summary:        Command to set up and operate highly available PostgreSQL clusters
Group:          Applications/Databases

%description -n pg_ha
The pg_ha extension gives PostgreSQL automatic failover and multi-master
replication. This command creates its servers, shows their status, and performs
switchovers, restarts and backups. On an application's host it runs a router,
and needs no server.

%prep
%if %{with archive}
%setup -q -c
%else
%setup -q -n pg_ha-%{version}
%endif

%build
%if %{without archive}
export CARGO_TARGET_DIR=target
# The programs link the libpq of the pg_config in the path.
export PATH=%{pginstdir}/bin:$PATH
make PG_CONFIG=%{pginstdir}/bin/pg_config
target/debug/xtask package --no-build --pg-config %{pginstdir}/bin/pg_config
tar -xf target/dist/%{archive}.tar.gz
%endif

%install
cd %{archive}
install -D -m 755 -t %{buildroot}%{pginstdir}/lib lib/pg_ha.so
install -D -m 755 -t %{buildroot}%{pginstdir}/bin bin/pg_ha_*
install -D -m 644 -t %{buildroot}%{pginstdir}/share/extension share/extension/*
install -D -m 755 -t %{buildroot}%{_bindir} bin/pg_ha
install -D -m 644 -t %{buildroot}%{_mandir}/man1 share/man/man1/*
install -D -m 644 -t %{buildroot}%{_datadir}/bash-completion/completions share/bash-completion/completions/*
install -D -m 644 -t %{buildroot}%{_datadir}/zsh/site-functions share/zsh/vendor-completions/*
install -D -m 644 -t %{buildroot}%{_datadir}/fish/vendor_completions.d share/fish/vendor_completions.d/*
install -D -m 644 -t %{buildroot}%{_datadir}/pg-ha/monitoring monitoring/*
install -D -m 644 -t %{buildroot}%{_unitdir} pg_ha@.service pg_ha-router.service

# There are no scriptlets: installing restarts no server, and removing touches no data.

%files
%license %{archive}/LICENSE %{archive}/THIRD-PARTY-NOTICES
%doc %{archive}/README.md
%{pginstdir}/bin/pg_ha_*
%{pginstdir}/lib/pg_ha.so
%{pginstdir}/share/extension/pg_ha*

%files -n pg_ha
%license %{archive}/LICENSE %{archive}/THIRD-PARTY-NOTICES
%doc %{archive}/*.md %{archive}/docs %{archive}/packaging
%{_bindir}/pg_ha
%{_mandir}/man1/pg_ha*.1*
%{_datadir}/bash-completion/completions/pg_ha
%{_datadir}/zsh/site-functions/_pg_ha
%{_datadir}/fish/vendor_completions.d/pg_ha.fish
%{_datadir}/pg-ha
%{_unitdir}/pg_ha@.service
%{_unitdir}/pg_ha-router.service
