// The fence of the floating addresses (ADR-0030).

INLINE bool is_fenced(struct __sk_buff *skb, const struct source *source, bool has_lease)
{
	const __u32 *value = map_lookup_elem(&atm_fenced, source);
	if (!value || (has_lease && !(*value & FENCE_ALWAYS)))
		return false;
	const __u32 link = *value & ~FENCE_ALWAYS;
	// Allow packets that arrived on the address's link and are being routed to another link.
	// They were sent by the address's current owner.
	return link && (skb->ingress_ifindex != link || skb->ifindex == link);
}

// Returns whether the packet is from a fenced address, or advertises one. A field that cannot be
// loaded is zero, which matches no address and no exception.
INLINE bool names_floating(struct __sk_buff *skb, bool has_lease)
{
	struct source *source = only(&atm_source);
	if (!source)
		return true;
	*source = (struct source){ .prefix_len = 160, .address[2] = __builtin_bswap32(0xffff) };
	if (skb->protocol == swap16(ETH_P_ARP)) {
		// The sender's protocol address (RFC 826).
		load_network(skb, 14, &source->address[3], 4);
		return is_fenced(skb, source, has_lease);
	}
	if (skb->protocol == swap16(ETH_P_IP)) {
		struct iphdr ip = {};
		load_network(skb, 0, &ip, sizeof(ip));
		source->address[3] = ip.saddr;
		source->protocol = ip.frag_off & swap16(FRAGMENT_OFFSET) ? IPPROTO_FRAGMENT : ip.protocol;
		load_network(skb, ip.ihl * 4, source->port, 2);
		return is_fenced(skb, source, has_lease);
	}
	if (skb->protocol != swap16(ETH_P_IPV6))
		return false;
	__u32 transport = sizeof(struct ipv6hdr);
	load_network(skb, offsetof(struct ipv6hdr, saddr), source->address, 16);
	load_network(skb, offsetof(struct ipv6hdr, nexthdr), &source->protocol, 1);
	if (source->protocol == IPPROTO_FRAGMENT) {
		struct {
			__u8 protocol, zero;
			__u16 offset;
		} fragment = {};
		load_network(skb, transport, &fragment, sizeof(fragment));
		if (!(fragment.offset & swap16(FRAGMENT_OFFSET6)))
			source->protocol = fragment.protocol;
		transport += 8;
	}
	load_network(skb, transport, source->port, 2);
	if (is_fenced(skb, source, has_lease))
		return true;
	// An advertisement's source may differ from its target (RFC 4861, section 4.4).
	return source->protocol == IPPROTO_ICMPV6 && source->port[0] == NEIGHBOUR_ADVERTISEMENT &&
	       load_network(skb, transport + 8, source->address, 16) &&
	       is_fenced(skb, source, has_lease);
}

// Marks a sampled client as served once the host sends it data or a FIN, which no forged segment
// brings about. This overwrites `source`, and overlooks segments with IP options.
INLINE void sample_reply(struct __sk_buff *skb, struct source *source)
{
	const bool is_ipv6 = skb->protocol == swap16(ETH_P_IPV6);
	const __u32 address = source->address[3];
	// The TCP header follows the destination address.
	struct {
		__u32 client;
		__u16 port, client_port;
	} *ends = (void *)source->address;
	const __u32 transport = is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
	load_network(skb, transport - 4, ends, sizeof(*ends));
	struct handshake *entry = find_handshake(address, ends->client, &source->prefix_len);
	if (!entry || entry->state != ACKNOWLEDGED || entry->client[3] != ends->client ||
	    entry->port != ends->port || entry->client_port != ends->client_port)
		return;
	__u32 *flags = &source->address[3];
	if (load_network(skb, transport + 12, flags, 4) && *flags & (TCP_FLAG_PSH | TCP_FLAG_FIN))
		entry->state = SERVED;
}

// Counts a frame that the host sends from a floating address.
INLINE void count_reply(struct __sk_buff *skb)
{
	struct source *source = only(&atm_source);
	if (!source)
		return;
	*source = (struct source){ .address[2] = __builtin_bswap32(0xffff) };
	if (skb->protocol == swap16(ETH_P_IP))
		load_network(skb, offsetof(struct iphdr, saddr), &source->address[3], 4);
	else if (skb->protocol == swap16(ETH_P_IPV6))
		load_network(skb, offsetof(struct ipv6hdr, saddr), source->address, 16);
	struct floating *traffic = map_lookup_elem(&atm_floating, source->address);
	if (!traffic)
		return;
	count_frame(skb, &traffic->sent);
	sample_reply(skb, source);
}

// Runs at the tc egress hook, even after atmd has exited. While the lease is valid, it drops only
// packets from addresses that other ATMs own. Once the lease has expired, it drops packets from all
// floating addresses.
SEC("classifier") int atm_fence(struct __sk_buff *skb)
{
	struct shared *shared = only(&atm_shared);
	if (!shared)
		return TC_ACT_UNSPEC;
	const bool has_lease = ktime_get_boot_ns() < shared->deadline;
	if ((has_lease && !shared->fence_always) || !names_floating(skb, has_lease)) {
		if (has_lease && shared->roles & FLOATING)
			count_reply(skb);
		return TC_ACT_UNSPEC;
	}
	__sync_fetch_and_add(&shared->dropped, 1);
	return TC_ACT_SHOT;
}
