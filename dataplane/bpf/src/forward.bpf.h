// Rewrites and sends the frames that the kernel forwards.

// Builds the outer header in the same way as the core (RFC 2003, RFC 2473, RFC 4213).
INLINE void encapsulate(struct work *work, bool in_ipv6)
{
	bool is_ipv6 = work->key.is_ipv6;
	const struct ipv6hdr *inner = &work->in.v6.ip;
	__u8 class = is_ipv6 ? inner->priority << 4 | inner->flow_lbl[0] >> 4 : work->in.v4.ip.tos;
	__u8 protocol = is_ipv6 ? IPPROTO_IPV6 : IPPROTO_IPIP;
	if (in_ipv6) {
		struct ipv6hdr *ip = &work->out.v6.ip;
		work->out.type = swap16(ETH_P_IPV6);
		*(__u32 *)ip = __builtin_bswap32(6 << 28 | class << 20);
		ip->payload_len = swap16(work->ip_len);
		ip->nexthdr = protocol;
		ip->hop_limit = OUTER_TTL;
		copy((__u64 *)ip + 1, &work->to.addresses, 32);
		return;
	}
	work->out.type = swap16(ETH_P_IP);
	work->out.v4.ip = (struct iphdr){
		.version = 4,
		.ihl = 5,
		.tos = class,
		.tot_len = swap16(work->ip_len + 20),
		.id = get_prandom_u32(),
		.frag_off = is_ipv6 ? 0 : work->in.v4.ip.frag_off,
		.ttl = OUTER_TTL,
		.protocol = protocol,
		.saddr = work->to.addresses.source[0],
		.daddr = work->to.addresses.destination[0],
	};
	work->out.v4.ip.check = checksum(&work->out.v4.ip);
}

// Builds the translated IP header. Returns the change to the pseudo-header's sum (RFC 1624, section
// 3).
INLINE __u16 translate(struct work *work, bool is_ipv6)
{
	if (is_ipv6) {
		work->out.v6.ip = work->in.v6.ip;
		work->out.v6.ip.hop_limit--;
		copy((__u64 *)&work->out.v6.ip + 1, &work->to.addresses, 32);
	} else {
		struct iphdr *ip = &work->out.v4.ip;
		*ip = work->in.v4.ip;
		ip->ttl--;
		ip->saddr = work->to.addresses.source[0];
		ip->daddr = work->to.addresses.destination[0];
		ip->check = 0;
		ip->check = checksum(ip);
	}
	const __u32 *old = (void *)&work->key.addresses, *new = (void *)&work->to.addresses;
	__u64 change = 0;
#pragma unroll
	for (int at = 0; at < 8; at += is_ipv6 ? 1 : 4)
		change += (__u64)~old[at] + new[at];
	return fold(change);
}

// Counts a lost packet and pauses the fast path, because the next packet might be lost as well.
INLINE void lose(void)
{
	struct shared *shared = only(&atm_shared);
	if (shared) {
		__sync_fetch_and_add(&shared->lost, 1);
		shared->paused_until = ktime_get_boot_ns() + PAUSE_NS;
	}
}

INLINE void count(struct work *work)
{
	work->index = work->path.counter;
	struct forwarded *forwarded = map_lookup_elem(&atm_counters, &work->index);
	if (forwarded) {
		forwarded->frames++;
		forwarded->packets += work->packets;
		forwarded->bytes += work->bytes;
	}
	work->index = work->binding.iface;
	struct bypassed *from = map_lookup_elem(&atm_bypassed, &work->index);
	if (from)
		from->received++;
	work->index = work->path.egress.iface;
	struct bypassed *to = map_lookup_elem(&atm_bypassed, &work->index);
	if (to)
		to->sent++;
}

// The rewrite functions return true on failure. `size` is the length of the new IP header.
INLINE bool tc_tunnel(struct __sk_buff *skb, struct work *work, __u32 size)
{
	__u64 kind = size == 40 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
	encapsulate(work, size == 40);
	return skb_adjust_room(skb, size, BPF_ADJ_ROOM_MAC, kind | BPF_F_ADJ_ROOM_FIXED_GSO) ||
	       skb_store_bytes(skb, ETH_HLEN, &work->out.v6, size, BPF_F_RECOMPUTE_CSUM);
}

INLINE bool tc_nat(struct __sk_buff *skb, struct work *work, __u32 size)
{
	bool is_udp = work->key.protocol == IPPROTO_UDP;
	__u32 field = ETH_HLEN + size +
		      (is_udp ? offsetof(struct udphdr, check) : offsetof(struct tcphdr, check));
	__u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
	// Use l4_csum_replace, because only the kernel knows whether the checksum is complete or
	// offloaded.
	if (l4_csum_replace(skb, field, 0, translate(work, size == 40), flags | BPF_F_PSEUDO_HDR) ||
	    skb_store_bytes(skb, ETH_HLEN, &work->out.v6, size, BPF_F_RECOMPUTE_CSUM))
		return true;
	if (work->option != work->new_option &&
	    (l4_csum_replace(skb, field, work->option, work->new_option, 4) ||
	     skb_store_bytes(skb, ETH_HLEN + size + sizeof(struct tcphdr), &work->new_option, 4, 0)))
		return true;
	return work->key.ports != work->to.ports &&
	       (l4_csum_replace(skb, field, work->key.ports, work->to.ports, flags | 4) ||
		skb_store_bytes(skb, ETH_HLEN + size, &work->to.ports, 4, 0));
}

INLINE bool xdp_tunnel(struct xdp_md *xdp, struct work *work, __u32 size)
{
	encapsulate(work, size == 40);
	return xdp_adjust_head(xdp, -size) || xdp_store_bytes(xdp, ETH_HLEN, &work->out.v6, size);
}

INLINE bool xdp_nat(struct xdp_md *xdp, struct work *work, __u32 size)
{
	union transport *header = size == 40 ? &work->out.v6.transport : &work->out.v4.transport;
	__u64 change = translate(work, size == 40) + (__u64)~work->key.ports + work->to.ports;
	*header = size == 40 ? work->in.v6.transport : work->in.v4.transport;
	header->ports = work->to.ports;
	if (work->key.protocol == IPPROTO_TCP) {
		if (work->option != work->new_option) {
			change += (__u64)~work->option + work->new_option;
			if (xdp_store_bytes(xdp, ETH_HLEN + size + sizeof(struct tcphdr), &work->new_option, 4))
				return true;
		}
		header->tcp.check = ~fold(change + (__u16)~header->tcp.check);
		return xdp_store_bytes(xdp, ETH_HLEN, &work->out.v6, size + sizeof(struct tcphdr));
	}
	// Zero means that the datagram has no checksum (RFC 768).
	if (header->udp.check)
		header->udp.check = (__u16)~fold(change + (__u16)~header->udp.check) ?: 0xffff;
	return xdp_store_bytes(xdp, ETH_HLEN, &work->out.v6, size + sizeof(struct udphdr));
}

// Begins the decision on a frame, and returns whether it is forwarded by its binding.
INLINE bool is_bound(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	// If `taken` is still set, the previously claimed frame was never sent: `atm_forward` was
	// detached, or another tc program consumed the frame.
	if (work->taken)
		lose();
	work->taken = 0;
	work->is_syn = work->may_open = work->is_xdp = work->needs_echo = false;
	work->interface_in = skb->ifindex;
	work->is_to_host = skb->pkt_type == PACKET_HOST;
	return !skb->vlan_present && parse_frame(work, skb, false, skb->len, skb->gso_size) &&
	       follow_binding(work, shared);
}

CALLED int send_to_server(struct __sk_buff *skb, struct work *work)
{
	bool failed = false;
	if (work->path.action == NAT)
		failed = work->key.is_ipv6 ? tc_nat(skb, work, 40) : tc_nat(skb, work, 20);
	else if (work->path.action != DIRECT)
		failed = work->path.action == TUNNEL6 ? tc_tunnel(skb, work, 40) : tc_tunnel(skb, work, 20);
	if (failed || skb_store_bytes(skb, 0, work->out.link, ETH_HLEN, 0)) {
		lose();
		return TC_ACT_SHOT;
	}
	count(work);
	skb->mark = TX_MARK;
	// A veth passes this field on, and a guard behind it would take the frame for its own clone.
	skb->tc_index = 0;
	return redirect(work->interface_out, 0);
}
