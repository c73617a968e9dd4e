/*
 * The lookup of a pg_hba.conf rule for a client that is not connected to this process.
 *
 * It is in C because the layouts of Port and HbaLine depend on the server's version and build, and pgrx has neither.
 */
#include "postgres.h"

/*
 * Without these, the headers need no Kerberos and OpenSSL headers. Port then has a void pointer in place of the GSS
 * state, and may end before the TLS state; all other fields keep their offsets.
 */
#undef ENABLE_GSS
#undef USE_OPENSSL

#include "libpq/libpq-be.h"

/* Mirrors Rule of hba.rs. The texts belong to the server. */
typedef struct
{
	const char *method;
	const char *user_map;
	const char *line;
	bool		is_implicit;
	bool		needs_certificate;
	bool		checks_name;
	bool		uses_distinguished_name;
	bool		has_resolved_name;
} PgHaRule;

extern void pg_ha_find_rule(int family, const uint8 *address, const char *user, const char *database, bool tls,
							PgHaRule *rule);

extern const char *pg_ha_network_role(Port *port);

/* The role that a client of this process has asked for. NULL on the Unix socket. */
const char *
pg_ha_network_role(Port *port)
{
	return port->raddr.addr.ss_family == AF_UNIX ? NULL : port->user_name;
}

/* The address has 4 bytes for AF_INET and 16 for AF_INET6. Must be called in a transaction. */
void
pg_ha_find_rule(int family, const uint8 *address, const char *user, const char *database, bool tls, PgHaRule *rule)
{
	/* The server's own Port may be longer. */
	Port	   *port = palloc0(2 * sizeof(Port));

	port->raddr.addr.ss_family = family;
	if (family == AF_INET)
	{
		memcpy(&((struct sockaddr_in *) &port->raddr.addr)->sin_addr, address, 4);
		port->raddr.salen = sizeof(struct sockaddr_in);
	}
	else if (family == AF_INET6)
	{
		memcpy(&((struct sockaddr_in6 *) &port->raddr.addr)->sin6_addr, address, 16);
		port->raddr.salen = sizeof(struct sockaddr_in6);
	}
	port->user_name = pstrdup(user);
	port->database_name = pstrdup(database);
	port->ssl_in_use = tls;

	hba_getauthmethod(port);

	rule->method = hba_authname(port->hba->auth_method);
	rule->user_map = port->hba->usermap;
	rule->line = port->hba->rawline;
	rule->is_implicit = port->hba->auth_method == uaImplicitReject;
	rule->needs_certificate = port->hba->clientcert != clientCertOff || port->hba->auth_method == uaCert;
	rule->checks_name = port->hba->clientcert == clientCertFull || port->hba->auth_method == uaCert;
	rule->uses_distinguished_name = port->hba->clientcertname == clientCertDN;
	rule->has_resolved_name = port->remote_hostname != NULL || port->remote_hostname_resolv != 0;
}
