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
// The most bytes that precede the IP header at a tc hook. Linux 5.10 keeps a tunnel's outer headers.
#define LINK_LEN_MAX 128
#define TCP_FLAGS 12
#define MSS_OPTION 0x0402

// The values of `atm_addresses`, the layout of `settings` and the reasons must match tunnel.rs.
enum { VIP = 1, ATM = 2, ENDPOINT = 4 };
struct settings {
	__u32 mss4, mss6, reply_link, admits_any_sender, needs_mark;
};
enum reason { OUTER_SOURCE, INNER_DESTINATION, INNER_PORT, REASONS };

SEC("maps") struct map atm_settings = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct settings), 1, 0 };
SEC("maps") struct map atm_addresses = { BPF_MAP_TYPE_HASH, 16, 4, 1 << 14, BPF_F_NO_PREALLOC };
// A bitmap of the services' protocols and ports, without the words that are zero.
SEC("maps") struct map atm_open = { BPF_MAP_TYPE_HASH, 4, 8, 2048, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_dropped = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, 8, REASONS, 0 };

INLINE const struct settings *find_settings(void)
{
	const __u32 first = 0;
	return map_lookup_elem(&atm_settings, &first);
}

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
INLINE __u32 link_len(struct __sk_buff *skb)
{
	__u64 first, ip;
	return !skb_load_bytes(skb, 0, &first, 8) && load(skb, 0, &ip, 8) && first == ip ? 0 : ETH_HLEN;
}

// Returns the roles of the address at an offset from the IP header.
INLINE __u32 roles_at(struct __sk_buff *skb, __u32 at, bool is_ipv6)
{
	__u64 key[2];
	__u32 ipv4;
	if (is_ipv6 ? !load(skb, at, key, 16) : !load(skb, at, &ipv4, 4))
		return 0;
	if (!is_ipv6) {
		key[0] = 0;
		key[1] = (__u64)ipv4 << 32 | 0xffff0000;
	}
	const __u32 *roles = map_lookup_elem(&atm_addresses, key);
	return roles ? *roles : 0;
}

INLINE __u32 source_roles(struct __sk_buff *skb, bool is_ipv6)
{
	return roles_at(skb, is_ipv6 ? offsetof(struct ipv6hdr, saddr) : offsetof(struct iphdr, saddr), is_ipv6);
}

// `header` is the offset of an IP header, which is not 0 for a tunnel's inner packet.
INLINE __u32 destination_roles(struct __sk_buff *skb, __u32 header, bool is_ipv6)
{
	return roles_at(skb, header + (is_ipv6 ? offsetof(struct ipv6hdr, daddr) : offsetof(struct iphdr, daddr)), is_ipv6);
}

// The fields of an IP header that lead to its payload.
struct ip {
	bool is_ipv6;
	// `fragment` has IPv4's offset and its flag More Fragments.
	__u32 protocol, len, fragment;
};

INLINE bool load_ip(struct __sk_buff *skb, struct ip *ip)
{
	__u32 words[3];
	ip->is_ipv6 = skb->protocol == swap16(ETH_P_IPV6);
	if ((!ip->is_ipv6 && skb->protocol != swap16(ETH_P_IP)) || !load(skb, 0, words, sizeof(words)))
		return false;
	const volatile __u32 *word = words;
	const __u32 first = word[0], second = word[1], third = word[2];
	ip->protocol = (ip->is_ipv6 ? second >> 16 : third >> 8) & 0xff;
	ip->len = ip->is_ipv6 ? sizeof(struct ipv6hdr) : (first & 0xf) * 4;
	ip->fragment = ip->is_ipv6 ? 0 : swap16(second >> 16) & (MORE_FRAGMENTS | FRAGMENT_OFFSET);
	return true;
}

// Runs where tunnel packets arrive. It marks those from an ATM, and steers the IPv4 ones to our
// devices. If the table exists, it shows the real address to the host's firewall in between.
SEC("classifier") int atm_steer(struct __sk_buff *skb)
{
	struct ip ip;
	if (!load_ip(skb, &ip))
		return TC_ACT_UNSPEC;
	const bool has_ipv6 = ip.protocol == IPPROTO_IPV6;
	if (ip.protocol != IPPROTO_IPIP && !has_ipv6 && !(ip.is_ipv6 && ip.protocol == IPPROTO_FRAGMENT))
		return TC_ACT_UNSPEC;
	const struct settings *settings = find_settings();
	if (!settings || !(destination_roles(skb, 0, ip.is_ipv6) & ENDPOINT) ||
	    !(settings->admits_any_sender || source_roles(skb, ip.is_ipv6) & ATM))
		return TC_ACT_UNSPEC;
	// A fragment need not show its inner destination, so the table sorts those after reassembly.
	if (!ip.is_ipv6 && !ip.fragment && !(destination_roles(skb, ip.len, has_ipv6) & VIP))
		return TC_ACT_UNSPEC;
	skb->mark |= FILTERED_MARK;
	__u32 real;
	if (ip.is_ipv6 || !load(skb, offsetof(struct iphdr, daddr), &real, 4))
		return TC_ACT_UNSPEC;
	const __u32 header = link_len(skb), local = TUNNEL_LOCAL;
	if (!skb_store_bytes(skb, header + offsetof(struct iphdr, daddr), &local, 4, 0))
		l3_csum_replace(skb, header + offsetof(struct iphdr, check), real, local, 4);
	return TC_ACT_UNSPEC;
}

// Returns whether an ATM would have forwarded the packet. A later fragment has no ports to check.
// It is useless without the first one, which the kernel does not let it overwrite (RFC 5722).
INLINE bool is_for_service(struct __sk_buff *skb, const struct ip *ip)
{
	if (ip->fragment & FRAGMENT_OFFSET)
		return true;
	__u32 protocol = ip->protocol, at = ip->len, word;
#pragma unroll
	for (int left = EXTENSIONS_MAX; left; left--) {
		if (!ip->is_ipv6 || !is_extension(protocol))
			break;
		if (!load(skb, at, &word, 4))
			return false;
		const __u32 extension = *(volatile __u32 *)&word;
		if (protocol == IPPROTO_FRAGMENT && swap16(extension >> 16) & FRAGMENT_OFFSET6)
			return true;
		at += protocol == IPPROTO_FRAGMENT ? 8 : 8 + (extension >> 8 & 0xff) * 8;
		protocol = extension & 0xff;
	}
	if (!load(skb, at, &word, 4))
		return false;
	const __u32 start = *(volatile __u32 *)&word, type = start & 0xff;
	// Only ICMP errors pass: unreachable, time exceeded and parameter problem, and all of IPv6's.
	if (protocol == (ip->is_ipv6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP))
		return ip->is_ipv6 ? type < 128 : type == 3 || type == 11 || type == 12;
	const __u32 bit = protocol << 16 | swap16(start >> 16), key = bit / 64;
	const __u64 *open = map_lookup_elem(&atm_open, &key);
	return open && *open >> bit % 64 & 1;
}

INLINE int drop(__u32 reason)
{
	__u64 *count = map_lookup_elem(&atm_dropped, &reason);
	if (count)
		++*count;
	return TC_ACT_SHOT;
}

// Runs on a tunnel device, and drops each packet that an ATM would not have forwarded. Checking the
// sender is not enough, because its address is easy to spoof.
SEC("classifier") int atm_admit(struct __sk_buff *skb)
{
	const struct settings *settings = find_settings();
	if (!settings || (settings->needs_mark && !(skb->mark & FILTERED_MARK)))
		return drop(OUTER_SOURCE);
	skb->mark &= ~FILTERED_MARK;
	struct ip ip;
	if (!load_ip(skb, &ip) || !(destination_roles(skb, 0, ip.is_ipv6) & VIP))
		return drop(INNER_DESTINATION);
	return is_for_service(skb, &ip) ? TC_ACT_UNSPEC : drop(INNER_PORT);
}

// Runs where replies leave, and lowers the MSS in a SYN from a VIP. Linux puts that option first.
SEC("classifier") int atm_clamp(struct __sk_buff *skb)
{
	struct ip ip;
	__u32 words[3];
	if (!load_ip(skb, &ip) || ip.protocol != IPPROTO_TCP || ip.fragment ||
	    skb_load_bytes_relative(skb, ip.len + TCP_FLAGS, words, sizeof(words), BPF_HDR_START_NET))
		return TC_ACT_UNSPEC;
	const volatile __u32 *word = words;
	const __u32 flags = word[0], option = word[2];
	const bool has_options = (flags >> 4 & 0xf) * 4 > sizeof(struct tcphdr);
	if (!(flags >> 8 & SYN) || !has_options || (option & 0xffff) != MSS_OPTION)
		return TC_ACT_UNSPEC;
	const struct settings *settings = find_settings();
	if (!settings || !(source_roles(skb, ip.is_ipv6) & VIP))
		return TC_ACT_UNSPEC;
	const __u32 mss = CHOOSE(ip.is_ipv6, settings->mss6, settings->mss4);
	if (swap16(option >> 16) <= mss)
		return TC_ACT_UNSPEC;
	const __u32 tcp = link_len(skb) + ip.len, clamped = (__u32)swap16(mss) << 16 | MSS_OPTION;
	if (!skb_store_bytes(skb, tcp + sizeof(struct tcphdr), &clamped, 4, 0))
		l4_csum_replace(skb, tcp + offsetof(struct tcphdr, check), option, clamped, 4);
	return TC_ACT_UNSPEC;
}

// Runs on a tunnel device, which leads nowhere. WireGuard and others send their UDP replies through
// the device of the request, so those are passed to the link that faces the clients.
SEC("classifier") int atm_reply(struct __sk_buff *skb)
{
	const struct settings *settings = find_settings();
	struct ip ip;
	if (!settings || !load_ip(skb, &ip) || ip.is_ipv6 || ip.protocol != IPPROTO_UDP ||
	    !(source_roles(skb, false) & VIP) || skb_change_head(skb, ETH_HLEN, 0))
		return TC_ACT_SHOT;
	return redirect_neigh(settings->reply_link, NULL, 0, 0);
}
