/* Linked into the bundled libfabric, so that it takes its settings from Quarry and not from the environment, which it
 * shares with any other libfabric in the process. The linker's --wrap=getenv sends its lookups here. */

#include <stddef.h>

static char *(*lookup)(const char *name);

/* Quarry calls this once, before any function of libfabric. */
void quarry_use_settings(char *(*function)(const char *name))
{
	lookup = function;
}

char *__wrap_getenv(const char *name)
{
	return lookup ? lookup(name) : NULL;
}

/* The library without the verbs provider has no other definition. libfabric skips a provider that is NULL. */
__attribute__((weak)) void *fi_verbs_ini(void)
{
	return NULL;
}
