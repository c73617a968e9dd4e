/*
 * A library that commits as Citus does: it writes in a pre-commit callback, and acts outside the database in a commit
 * callback. Preloaded before pg_ha, its callbacks run after pg_ha's.
 *
 * A transaction asks for this with SET LOCAL late.id = N. The row goes into the table "acknowledged", and the file
 * "committed.N" beside the data directory.
 *
 * The server's functions are declared here, because a copy of the server need not have its headers.
 */
#include <dlfcn.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { XACT_EVENT_COMMIT = 0, XACT_EVENT_ABORT = 2, XACT_EVENT_PRE_COMMIT = 5 };

extern char pkglib_path[];
extern void RegisterXactCallback(void (*callback)(int, void *), void *argument);
extern const char *GetConfigOption(const char *name, bool missing_ok, bool restrict_privileged);
extern void *GetTransactionSnapshot(void);
extern void PushActiveSnapshot(void *snapshot);
extern void PopActiveSnapshot(void);
extern int SPI_connect(void);
extern int SPI_execute(const char *statement, bool read_only, long count);
extern int SPI_finish(void);

/* The row that this transaction has written, or 0. */
static int written;

static void write_row(void)
{
	const char *id = GetConfigOption("late.id", true, false);
	char statement[64];

	written = id ? atoi(id) : 0;
	if (written == 0)
		return;
	snprintf(statement, sizeof statement, "INSERT INTO acknowledged VALUES (%d)", written);
	PushActiveSnapshot(GetTransactionSnapshot());
	SPI_connect();
	SPI_execute(statement, false, 0);
	SPI_finish();
	PopActiveSnapshot();
}

static void on_event(int event, void *argument)
{
	char path[64];

	if (event == XACT_EVENT_PRE_COMMIT)
		write_row();
	if (event == XACT_EVENT_COMMIT && written != 0)
	{
		snprintf(path, sizeof path, "../committed.%d", written);
		close(open(path, O_CREAT | O_WRONLY, 0600));
	}
	if (event == XACT_EVENT_COMMIT || event == XACT_EVENT_ABORT)
		written = 0;
}

/* The magic block differs between versions, so it is borrowed from one of the server's own libraries. */
const void *Pg_magic_func(void)
{
	char path[1100];
	const void *(*magic)(void);

	snprintf(path, sizeof path, "%s/dict_snowball.so", pkglib_path);
	magic = (const void *(*)(void)) dlsym(dlopen(path, RTLD_LAZY), "Pg_magic_func");
	return magic();
}

void _PG_init(void)
{
	RegisterXactCallback(on_event, NULL);
}
