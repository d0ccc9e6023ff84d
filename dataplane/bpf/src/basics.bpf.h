// The definitions that all our BPF objects share.
//
// Packets are accessed only through helpers, and little is kept on the stack. Without CAP_PERFMON,
// the verifier refuses pointer comparisons and offsets that differ between two branches, and adds a
// barrier after each store to the stack.

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <linux/udp.h>
#include <stdbool.h>
#include <stddef.h>

#define SEC(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define HELPER(type, name, ...) static type (*const name)(__VA_ARGS__) = (void *)BPF_FUNC_##name
#define copy __builtin_memcpy
#define swap16 __builtin_bswap16
// `condition ? first : second` for two fields. It reads both, because the compiler would otherwise
// choose between their offsets.
#define CHOOSE(condition, first, second) ({ \
	const typeof(first) one = *(const volatile typeof(first) *)&(first); \
	const typeof(second) other = *(const volatile typeof(second) *)&(second); \
	(condition) ? one : other; \
})

HELPER(void *, map_lookup_elem, void *, const void *);
HELPER(long, skb_load_bytes, void *, __u32, void *, __u32);
HELPER(long, skb_load_bytes_relative, void *, __u32, void *, __u32, __u32);
HELPER(long, skb_store_bytes, void *, __u32, const void *, __u32, __u64);
HELPER(long, l4_csum_replace, void *, __u32, __u64, __u64, __u64);

#define FRAGMENT_OFFSET 0x1fff
#define FRAGMENT_OFFSET6 0xfff8
#define MORE_FRAGMENTS 0x2000
#define MORE_FRAGMENTS6 1
// The IPv6 extension headers that a packet for a service can sensibly have (RFC 8200, section 4.1).
#define EXTENSIONS_MAX 5
enum { FIN = 1, SYN = 2, RST = 4, PSH = 8, ACK = 16 };

struct map {
	__u32 type, key_size, value_size, max_entries, flags;
};

SEC("license") char atm_license[] = "Apache-2.0";

INLINE void *only(void *map)
{
	__u32 first = 0;
	return map_lookup_elem(map, &first);
}

INLINE bool is_extension(__u8 kind)
{
	return kind == IPPROTO_HOPOPTS || kind == IPPROTO_ROUTING || kind == IPPROTO_DSTOPTS ||
	       kind == IPPROTO_FRAGMENT;
}
