/*
 * The server's own parser of pg_hba.conf, for a text that is not in the file yet.
 *
 * It is in C because the parser's functions and structures depend on the server's version, and pgrx has none of them.
 */
#include "postgres.h"

#include "libpq/hba.h"
#include "storage/fd.h"
#include "utils/guc.h"
#include "utils/memutils.h"

extern int	pg_ha_check_hba(const char *text, size_t length, char *message, size_t size);

static int
first_error(List *lines, char *message, size_t size)
{
	ListCell   *cell;

	foreach(cell, lines)
	{
		TokenizedAuthLine *line = lfirst(cell);

		/* A line that parses may have a message too, which is a warning. */
		if (line->err_msg == NULL && parse_hba_line(line, DEBUG3) != NULL)
			continue;
		snprintf(message, size, "%s", line->err_msg != NULL ? line->err_msg : "invalid rule");
#if PG_VERSION_NUM >= 160000
		if (strcmp(line->file_name, HbaFileName) != 0)
			return -1;
#endif
		return line->line_num;
	}
	if (lines != NIL)
		return 0;
	snprintf(message, size, "it has no rule");
	return -1;
}

/*
 * Returns 0 if the server would load the text as its pg_hba.conf. Otherwise it writes the first error into the message, and
 * returns the number of its line, or -1 if it is in no line of the text. The length is not 0.
 */
int
pg_ha_check_hba(const char *text, size_t length, char *message, size_t size)
{
	MemoryContext own = AllocSetContextCreate(CurrentMemoryContext, "pg_ha hba check", ALLOCSET_SMALL_SIZES);
	MemoryContext previous = MemoryContextSwitchTo(own);
	FILE	   *stream = fmemopen(unconstify(char *, text), length, "r");
	List	   *lines = NIL;
	int			number = -1;

	snprintf(message, size, "it could not be opened");
	if (stream != NULL)
	{
#if PG_VERSION_NUM >= 160000
		/* This makes the tokenizer's memory context. */
		FILE	   *file = open_auth_file(HbaFileName, DEBUG3, 0, NULL);

		if (file != NULL)
		{
			tokenize_auth_file(HbaFileName, stream, &lines, DEBUG3, 0);
			number = first_error(lines, message, size);
			free_auth_file(file, 0);
		}
#else
		tokenize_auth_file(HbaFileName, stream, &lines, DEBUG3);
		number = first_error(lines, message, size);
#endif
		fclose(stream);
	}
	MemoryContextSwitchTo(previous);
	MemoryContextDelete(own);
	return number;
}
