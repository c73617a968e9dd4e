/*
 * The headers of a PostgreSQL that was built with an old glibc, such as conda-forge's, include this file. Newer versions
 * of glibc have its declarations in locale.h.
 */
#include <locale.h>
