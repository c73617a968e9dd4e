# The usual way to build a PostgreSQL extension: make && sudo make install. The work is done by cargo xtask.

PG_CONFIG ?= pg_config
CARGO ?= cargo
CARGO_TARGET_DIR ?= target
# Set it to nothing for an unoptimised build.
RELEASE ?= --release

.PHONY: all install clean

all:
	$(CARGO) xtask build --pg-config "$(PG_CONFIG)" $(RELEASE)

# Without cargo, which root often lacks.
install:
	@test -x "$(CARGO_TARGET_DIR)/debug/xtask" || { echo "Run make first." >&2; exit 1; }
	"$(CARGO_TARGET_DIR)/debug/xtask" install --no-build --pg-config "$(PG_CONFIG)" $(RELEASE) $(if $(DESTDIR),--destdir "$(DESTDIR)")

clean:
	$(CARGO) clean
