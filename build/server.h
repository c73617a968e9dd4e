/*
 * The headers of all that src/ declares by hand, for the checks that declarations.rs generates. After them come the
 * constants and layouts that src/ repeats because pgrx does not bind them.
 */
#include "postgres.h"

/* As in hba.c: without these, the headers need no Kerberos and OpenSSL headers. */
#undef ENABLE_GSS
#undef USE_OPENSSL

#include "access/detoast.h"
#include "access/genam.h"
#include "access/heapam.h"
#include "access/nbtree.h"
#include "access/rmgr.h"
#include "access/table.h"
#include "access/twophase.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "access/xloginsert.h"
#include "access/xlogutils.h"
#include "catalog/partition.h"
#include "catalog/pg_constraint.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_largeobject.h"
#include "commands/async.h"
#include "commands/matview.h"
#include "commands/sequence.h"
#include "commands/trigger.h"
#include "executor/execPartition.h"
#include "executor/executor.h"
#include "executor/nodeModifyTable.h"
#include "libpq/auth.h"
#include "libpq/crypt.h"
#include "libpq/hba.h"
#include "libpq/libpq.h"
#include "mb/pg_wchar.h"
#include "miscadmin.h"
#include "optimizer/planner.h"
#include "postmaster/bgwriter.h"
#include "postmaster/fork_process.h"
#include "postmaster/interrupt.h"
#include "replication/message.h"
#include "replication/reorderbuffer.h"
#include "replication/syncrep.h"
#include "rewrite/rewriteSupport.h"
#include "storage/bufmgr.h"
#include "storage/large_object.h"
#include "storage/latch.h"
#include "storage/lmgr.h"
#include "storage/lwlock.h"
#include "storage/pmsignal.h"
#include "storage/sinval.h"
#include "storage/sinvaladt.h"
#include "tcop/tcopprot.h"
#include "tcop/utility.h"
#include "utils/datum.h"
#include "utils/fmgrtab.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/partcache.h"
#include "utils/pidfile.h"
#include "utils/snapmgr.h"
#include "utils/timeout.h"
#include "utils/timestamp.h"
#include "utils/wait_event.h"
#if PG_VERSION_NUM >= 160000
#include "utils/guc_hooks.h"
#endif

#define HOLDS(condition) _Static_assert(condition, #condition)
#define WORDS(count) ((count) * sizeof(void *))

/* src/pg/compat/session.rs */
HOLDS(STATEMENT_TIMEOUT == 3);
#if PG_VERSION_NUM < 170000
HOLDS(IDLE_SESSION_TIMEOUT == 8 && USER_TIMEOUT == 12);
#else
HOLDS(TRANSACTION_TIMEOUT == 8 && IDLE_SESSION_TIMEOUT == 9 && USER_TIMEOUT == 13);
#endif
HOLDS(offsetof(Port, sock) == 0);
HOLDS(ACL_CONNECT == 1 << 11);

/* src/pg/compat/partition.rs */
HOLDS(offsetof(PartitionKeyData, partnatts) == (PG_VERSION_NUM < 160000 ? 2 : 4));
HOLDS(offsetof(PartitionKeyData, partattrs) == WORDS(1));
HOLDS(offsetof(PartitionKeyData, partsupfunc) == WORDS(5));
HOLDS(offsetof(PartitionKeyData, partcollation) == WORDS(6));

/* src/pg/prefetch/btree.rs */
HOLDS(BTREE_MAGIC == 0x053162);
HOLDS((BTP_LEAF | BTP_DELETED | BTP_META | BTP_HALF_DEAD) == 0x1D);
HOLDS(sizeof(BTPageOpaqueData) == 16 && offsetof(BTPageOpaqueData, btpo_flags) == 12);
HOLDS(offsetof(BTMetaPageData, btm_fastroot) == 16 && offsetof(BTMetaPageData, btm_fastlevel) == 20);

/* src/pg/comm.rs */
HOLDS(sizeof(PQcommMethods) == WORDS(6) && offsetof(PQcommMethods, putmessage) == WORDS(4));

/* src/pg/builtin.rs */
HOLDS(sizeof(FmgrBuiltin) == 8 + WORDS(2) && offsetof(FmgrBuiltin, func) == 8 + WORDS(1));

/* src/pg/server.rs */
HOLDS(LOCK_FILE_LINE_PM_STATUS == 8);
HOLDS(WAIT_EVENT_CLIENT_READ == 0x06000000);

/* src/logical/output/plugin.rs */
HOLDS(RM_XACT_ID == 1 && RM_LOGICALMSG_ID == 21);
HOLDS(offsetof(xl_logical_message, message) == 8 + WORDS(2));

/* For the generated checks. They are compiled, but never linked. */
typedef void (*Callback) (void);
extern void *any_value;

#define VALUE(type) (*(type *) any_value)
#define SAME_SIZE(expression, type) HOLDS(sizeof(expression) == sizeof(type))
#define RETURNS(call, type) SAME_SIZE(call, type); VALUE(type) = call

#pragma GCC diagnostic error "-Wconversion"
#pragma GCC diagnostic error "-Wint-conversion"
#pragma GCC diagnostic error "-Wincompatible-pointer-types"
#pragma GCC diagnostic ignored "-Wsign-conversion"
