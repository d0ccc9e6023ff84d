// The programs of a `tunnel` server, which keep it working while its nftables table is missing or
// out of date (ADR-0058). `make bpf` compiles this file.

#include "basics.bpf.h"

HELPER(long, skb_pull_data, void *, __u32);
HELPER(long, skb_change_head, void *, __u32, __u64);
HELPER(long, l3_csum_replace, void *, __u32, __u64, __u64, __u64);
HELPER(long, redirect_neigh, __u32, void *, int, __u64);

// The mark of a packet from an ATM, and the endpoint of the IPv4 tunnel devices. They must match
// `FILTERED_MARK` and `TUNNEL_LOCAL` in proto/model.
#define FILTERED_MARK 0x40
#define TUNNEL_LOCAL __builtin_bswap32(0xf041544d)
// The most bytes before the IP header at a tc hook. Linux 5.10 keeps a tunnel's outer headers.
#define LINK_LEN_MAX 128
#define TCP_FLAGS 12
#define MSS_OPTION 0x0402

// The values of `atm_addresses`, the layout of `settings` and the reasons must match tunnel.rs.
enum { VIP = 1, ATM = 2, ENDPOINT = 4 };
struct settings {
	__u32 mss4, mss6, reply_link, admits_any_sender, needs_mark;
};
enum reason { OUTER_SOURCE, INNER_DESTINATION, INNER_PORT, REASONS };

// Per-CPU scratch space for the current packet.
struct packet {
	// The fields of the IP header. `fragment` has IPv4's offset and its flag More Fragments.
	__u32 is_ipv6, protocol, len, fragment;
	__u32 key[4], words[4];
};

SEC("maps") struct map atm_packet = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct packet), 1, 0 };
SEC("maps") struct map atm_settings = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct settings), 1, 0 };
SEC("maps") struct map atm_addresses = { BPF_MAP_TYPE_HASH, 16, 4, 1 << 14, BPF_F_NO_PREALLOC };
// A bitmap of the services' protocols and ports, without the words that are zero.
SEC("maps") struct map atm_open = { BPF_MAP_TYPE_HASH, 4, 8, 2048, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_dropped = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, 8, REASONS, 0 };

// Reads bytes at an offset from the IP header, which a card may have left outside the linear part.
INLINE bool load(struct __sk_buff *skb, __u32 at, void *to, __u32 len)
{
	if (!skb_load_bytes_relative(skb, at, to, len, BPF_HDR_START_NET))
		return true;
	const __u32 wanted = LINK_LEN_MAX + at + len, all = skb->len;
	return !skb_pull_data(skb, wanted < all ? wanted : all) &&
	       !skb_load_bytes_relative(skb, at, to, len, BPF_HDR_START_NET);
}

// Returns the offset of the IP header for the helpers that write. A VPN's link has no Ethernet.
INLINE __u32 link_len(struct __sk_buff *skb, struct packet *packet)
{
	__u64 *first = (void *)packet->words, *ip = first + 1;
	return !skb_load_bytes(skb, 0, first, 8) && load(skb, 0, ip, 8) && *first == *ip ? 0 : ETH_HLEN;
}

// Returns the roles of the address at an offset from the IP header.
INLINE __u32 roles_at(struct __sk_buff *skb, struct packet *packet, __u32 at, bool is_ipv6)
{
	if (!load(skb, at, packet->key, is_ipv6 ? 16 : 4))
		return 0;
	if (!is_ipv6) {
		packet->key[3] = packet->key[0];
		packet->key[0] = packet->key[1] = 0;
		packet->key[2] = __builtin_bswap32(0xffff);
	}
	const __u32 *roles = map_lookup_elem(&atm_addresses, packet->key);
	return roles ? *roles : 0;
}

#define OFFSET(is_ipv6, field) ((is_ipv6) ? offsetof(struct ipv6hdr, field) : offsetof(struct iphdr, field))

INLINE __u32 source_roles(struct __sk_buff *skb, struct packet *packet)
{
	return roles_at(skb, packet, OFFSET(packet->is_ipv6, saddr), packet->is_ipv6);
}

INLINE __u32 destination_roles(struct __sk_buff *skb, struct packet *packet)
{
	return roles_at(skb, packet, OFFSET(packet->is_ipv6, daddr), packet->is_ipv6);
}

// Reads the IP header. Returns false if there is none.
INLINE bool load_ip(struct __sk_buff *skb, struct packet *packet)
{
	const bool is_ipv6 = skb->protocol == swap16(ETH_P_IPV6);
	if ((!is_ipv6 && skb->protocol != swap16(ETH_P_IP)) || !load(skb, 0, packet->words, 12))
		return false;
	const volatile __u32 *word = packet->words;
	const __u32 first = word[0], second = word[1], third = word[2];
	packet->is_ipv6 = is_ipv6;
	packet->protocol = (is_ipv6 ? second >> 16 : third >> 8) & 0xff;
	packet->len = is_ipv6 ? sizeof(struct ipv6hdr) : (first & 0xf) * 4;
	packet->fragment = is_ipv6 ? 0 : swap16(second >> 16) & (MORE_FRAGMENTS | FRAGMENT_OFFSET);
	return true;
}

// Runs where tunnel packets arrive. It marks those from an ATM, and steers the IPv4 ones to our
// devices. If the table exists, it shows the real address to the host's firewall in between.
SEC("classifier") int atm_steer(struct __sk_buff *skb)
{
	struct packet *packet = only(&atm_packet);
	const struct settings *settings = only(&atm_settings);
	if (!packet || !settings || !load_ip(skb, packet))
		return TC_ACT_UNSPEC;
	const bool has_ipv6 = packet->protocol == IPPROTO_IPV6;
	const bool is_fragment = packet->is_ipv6 && packet->protocol == IPPROTO_FRAGMENT;
	if ((packet->protocol != IPPROTO_IPIP && !has_ipv6 && !is_fragment) ||
	    !(destination_roles(skb, packet) & ENDPOINT) ||
	    !(settings->admits_any_sender || source_roles(skb, packet) & ATM))
		return TC_ACT_UNSPEC;
	// A fragment need not show its inner destination, so the table sorts those after reassembly.
	if (!packet->is_ipv6 && !packet->fragment &&
	    !(roles_at(skb, packet, packet->len + OFFSET(has_ipv6, daddr), has_ipv6) & VIP))
		return TC_ACT_UNSPEC;
	skb->mark |= FILTERED_MARK;
	if (packet->is_ipv6 || !load(skb, offsetof(struct iphdr, daddr), packet->key, 4))
		return TC_ACT_UNSPEC;
	const __u32 header = link_len(skb, packet);
	packet->words[0] = TUNNEL_LOCAL;
	if (!skb_store_bytes(skb, header + offsetof(struct iphdr, daddr), packet->words, 4, 0))
		l3_csum_replace(skb, header + offsetof(struct iphdr, check), packet->key[0], TUNNEL_LOCAL, 4);
	return TC_ACT_UNSPEC;
}

// Returns whether an ATM would have forwarded the packet. A later fragment has no ports to check.
// It is useless without the first one, which the kernel does not let it overwrite (RFC 5722).
INLINE bool is_for_service(struct __sk_buff *skb, struct packet *packet)
{
	if (packet->fragment & FRAGMENT_OFFSET)
		return true;
#pragma unroll
	for (int left = EXTENSIONS_MAX; left; left--) {
		if (!packet->is_ipv6 || !is_extension(packet->protocol))
			break;
		if (!load(skb, packet->len, packet->words, 4))
			return false;
		const __u32 extension = packet->words[0];
		const bool is_fragment = packet->protocol == IPPROTO_FRAGMENT;
		if (is_fragment && swap16(extension >> 16) & FRAGMENT_OFFSET6)
			return true;
		packet->len += is_fragment ? 8 : 8 + (extension >> 8 & 0xff) * 8;
		packet->protocol = extension & 0xff;
	}
	if (!load(skb, packet->len, packet->words, 4))
		return false;
	const __u32 start = packet->words[0], type = start & 0xff;
	// Only ICMP errors pass: unreachable, time exceeded and parameter problem, and all of IPv6's.
	if (packet->protocol == (packet->is_ipv6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP))
		return packet->is_ipv6 ? type < 128 : type == 3 || type == 11 || type == 12;
	const __u32 bit = packet->protocol << 16 | swap16(start >> 16);
	packet->key[0] = bit / 64;
	const __u64 *open = map_lookup_elem(&atm_open, packet->key);
	return open && *open >> bit % 64 & 1;
}

INLINE int drop(struct packet *packet, enum reason reason)
{
	packet->key[0] = reason;
	__u64 *count = map_lookup_elem(&atm_dropped, packet->key);
	if (count)
		++*count;
	return TC_ACT_SHOT;
}

// Runs on a tunnel device, and drops each packet that an ATM would not have forwarded. Checking the
// sender is not enough, because its address is easy to spoof.
SEC("classifier") int atm_admit(struct __sk_buff *skb)
{
	struct packet *packet = only(&atm_packet);
	const struct settings *settings = only(&atm_settings);
	if (!packet || !settings)
		return TC_ACT_SHOT;
	if (settings->needs_mark && !(skb->mark & FILTERED_MARK))
		return drop(packet, OUTER_SOURCE);
	skb->mark &= ~FILTERED_MARK;
	if (!load_ip(skb, packet) || !(destination_roles(skb, packet) & VIP))
		return drop(packet, INNER_DESTINATION);
	return is_for_service(skb, packet) ? TC_ACT_UNSPEC : drop(packet, INNER_PORT);
}

// Runs where replies leave, and lowers the MSS in a SYN from a VIP. Linux puts that option first.
SEC("classifier") int atm_clamp(struct __sk_buff *skb)
{
	struct packet *packet = only(&atm_packet);
	const struct settings *settings = only(&atm_settings);
	if (!packet || !settings || !load_ip(skb, packet) || packet->protocol != IPPROTO_TCP || packet->fragment ||
	    skb_load_bytes_relative(skb, packet->len + TCP_FLAGS, packet->words, 12, BPF_HDR_START_NET))
		return TC_ACT_UNSPEC;
	const __u32 flags = packet->words[0], option = packet->words[2];
	const bool has_options = (flags >> 4 & 0xf) * 4 > sizeof(struct tcphdr);
	if (!(flags >> 8 & SYN) || !has_options || (option & 0xffff) != MSS_OPTION ||
	    !(source_roles(skb, packet) & VIP))
		return TC_ACT_UNSPEC;
	const __u32 mss = CHOOSE(packet->is_ipv6, settings->mss6, settings->mss4);
	if (swap16(option >> 16) <= mss)
		return TC_ACT_UNSPEC;
	const __u32 tcp = link_len(skb, packet) + packet->len;
	packet->words[0] = (__u32)swap16(mss) << 16 | MSS_OPTION;
	if (!skb_store_bytes(skb, tcp + sizeof(struct tcphdr), packet->words, 4, 0))
		l4_csum_replace(skb, tcp + offsetof(struct tcphdr, check), option, packet->words[0], 4);
	return TC_ACT_UNSPEC;
}

// Runs on a tunnel device, which leads nowhere. WireGuard and others send their UDP replies through
// the device of the request, so those are passed to the link that faces the clients.
SEC("classifier") int atm_reply(struct __sk_buff *skb)
{
	struct packet *packet = only(&atm_packet);
	const struct settings *settings = only(&atm_settings);
	if (!packet || !settings || !load_ip(skb, packet) || packet->is_ipv6 || packet->protocol != IPPROTO_UDP ||
	    !(source_roles(skb, packet) & VIP) || skb_change_head(skb, ETH_HLEN, 0))
		return TC_ACT_SHOT;
	return redirect_neigh(settings->reply_link, NULL, 0, 0);
}
