/*
 * A function that creates a table without a statement, as TimescaleDB creates the chunks of a hypertable.
 *
 * The server's functions are declared here, because a copy of the server need not have its headers.
 */
#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

typedef struct { unsigned class, object; int part; } ObjectAddress;
typedef struct { int tag; void *statement; } RawStmt;
typedef struct { int tag, length, capacity; void **elements; } List;

extern List *pg_parse_query(const char *text);
extern ObjectAddress DefineRelation(void *statement, char kind, unsigned owner, ObjectAddress *type, const char *text);
extern char pkglib_path[];

/* The module block of a library that was built for this server. */
const void *Pg_magic_func(void)
{
	char path[1100];
	const void *(*block)(void);

	snprintf(path, sizeof path, "%s/dict_snowball.so", pkglib_path);
	block = (const void *(*)(void)) dlsym(dlopen(path, RTLD_LAZY), "Pg_magic_func");
	return block();
}

const int *pg_finfo_create_chunk(void)
{
	static const int version = 1;

	return &version;
}

uintptr_t create_chunk(void *call)
{
	const char *text = "CREATE TABLE public.chunk (n int)";
	RawStmt *raw = pg_parse_query(text)->elements[0];

	DefineRelation(raw->statement, 'r', 0, NULL, text);
	return 0;
}
