// Keeps the host's own traffic, and the excess of a flood, from user space
// (docs/design/packets.md).

INLINE __u32 roles_of(struct work *work, const void *address, bool is_ipv6)
{
	if (is_ipv6) {
		copy(work->address, (const __u32 *)address, 16);
	} else {
		work->address[0] = work->address[1] = 0;
		work->address[2] = __builtin_bswap32(0xffff);
		work->address[3] = *(const __u32 *)address;
	}
	const __u32 *roles = map_lookup_elem(&atm_roles, work->address);
	return roles ? *roles : 0;
}

INLINE void count_frame(struct __sk_buff *skb, struct volume *volume)
{
	volume->packets += skb->gso_segs ?: 1;
	volume->bytes += skb->len - ETH_HLEN;
}

// Takes the last words of both addresses, and space for the index.
CALLED struct handshake *find_handshake(__u32 address, __u32 client, __u32 *index)
{
	*index = hash_word(address, client) % HANDSHAKES;
	return map_lookup_elem(&atm_handshakes, index);
}

// Follows a client's segment before the host's firewall sees it (ADR-0046). A busy address only
// reads its entries. CPUs may overwrite each other's, which spoils one sample.
INLINE void sample_request(struct work *work, const struct tcphdr *tcp, bool is_ipv6)
{
	const __u32 *source6 = (const void *)&work->in.v6.ip.saddr;
	const __u32 client = CHOOSE(is_ipv6, source6[3], work->in.v4.ip.saddr);
	struct handshake *entry = find_handshake(work->address[3], client, &work->index);
	if (!entry || (entry->state != UNUSED && (entry->state != REQUESTED || entry->client[3] != client)))
		return;
	if (!tcp->syn) {
		if (entry->state == REQUESTED && entry->client_port == tcp->source)
			entry->state = ACKNOWLEDGED;
		return;
	}
	const __u64 now = ktime_get_boot_ns();
	if (tcp->ack || now < entry->last_syn_at + HANDSHAKE_NS)
		return;
	copy(entry->address, work->address, 16);
	// An IPv4 client has the same prefix as the address.
	copy(entry->client, work->address, 12);
	if (is_ipv6)
		copy(entry->client, source6, 12);
	entry->client[3] = client;
	entry->port = tcp->dest;
	entry->client_port = tcp->source;
	entry->first_syn_at = entry->first_syn_at ?: now;
	entry->last_syn_at = now;
	entry->state = REQUESTED;
}

// Counts a frame that the host receives at the floating address in `work->address`.
INLINE void count_floating(struct __sk_buff *skb, struct work *work)
{
	struct floating *traffic = map_lookup_elem(&atm_floating, work->address);
	if (!traffic)
		return;
	count_frame(skb, &traffic->received);
	const bool is_ipv6 = work->in.type == swap16(ETH_P_IPV6);
	const __u8 protocol = CHOOSE(is_ipv6, work->in.v6.ip.nexthdr, work->in.v4.ip.protocol);
	const __u32 transport = ETH_HLEN + (is_ipv6 ? 40 : work->in.v4.ip.ihl * 4);
	const struct tcphdr *tcp = &work->out.v6.transport.tcp;
	if (protocol != IPPROTO_TCP || skb_load_bytes(skb, transport, (void *)tcp, sizeof(*tcp)))
		return;
	traffic->syns += tcp->syn && !tcp->ack;
	sample_request(work, tcp, is_ipv6);
}

// Returns true for the common protocols in which user space finds nothing of interest, unless a
// packet has one of its addresses. linux/in.h lacks the numbers of OSPF and VRRP.
INLINE bool may_bypass(__u8 protocol)
{
	return protocol == IPPROTO_TCP || protocol == IPPROTO_UDP || protocol == IPPROTO_GRE ||
	       protocol == IPPROTO_ESP || protocol == 89 || protocol == 112;
}

// Returns true if user space would certainly leave this frame to the host, without updating any
// state. This mirrors `Forwarder::classify`.
INLINE bool is_for_host(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	const struct iphdr *v4 = &work->in.v4.ip;
	const struct ipv6hdr *v6 = &work->in.v6.ip;
	__u32 from, to;
	if (!shared->roles || skb_load_bytes(skb, 0, work->in.link, ETH_HLEN + sizeof(*v4)))
		return false;
	if (work->in.type == swap16(ETH_P_IP)) {
		if (!may_bypass(v4->protocol) || v4->frag_off & ~swap16(DONT_FRAGMENT))
			return false;
		from = roles_of(work, &v4->saddr, false);
		to = roles_of(work, &v4->daddr, false);
	} else {
		if (work->in.type != swap16(ETH_P_IPV6) || !may_bypass(v6->nexthdr) ||
		    skb_load_bytes(skb, ETH_HLEN, &work->in.v6.ip, sizeof(*v6)))
			return false;
		from = roles_of(work, &v6->saddr, true);
		to = roles_of(work, &v6->daddr, true);
	}
	if (from & BEHIND_NAT || to & BALANCED)
		return false;
	if (!(to & FLOATING))
		return true;
	// Without the lease, user space relays the packets for a floating address.
	if (ktime_get_boot_ns() >= shared->deadline)
		return false;
	count_floating(skb, work);
	return true;
}

// Returns true if the frame's service has used up its share of the queue to user space (ADR-0016).
// The frames that `is_bound` could not parse, such as fragments, have one share together. CPUs may
// overwrite each other's counts, which only admits more.
INLINE bool exceeds_backlog(struct work *work, volatile struct shared *shared)
{
	if (work->in.type == swap16(ETH_P_ARP))
		return false;
	const __u64 *half = (const void *)work->key.addresses.destination;
	__u32 port = (work->key.ports & 0xffff0000) | work->key.protocol << 1 | work->is_syn;
	work->index = hash_word(hash_word(half[0], port), half[1]) % BACKLOGS;
	struct backlog *backlog = map_lookup_elem(&atm_backlogs, &work->index);
	if (!backlog)
		return false;
	__u32 round = shared->round;
	if (backlog->round != round) {
		backlog->previous = backlog->round + 1 == round ? backlog->current : 0;
		backlog->current = 0;
		backlog->round = round;
	}
	if (backlog->previous + backlog->current >= BACKLOG_MAX)
		return true;
	backlog->current += work->is_syn ? SYN_WEIGHT : 1;
	return false;
}

#define SEARCH_STEP 16

// Searches the next SEARCH_STEP interfaces, and advances `work->iface` past those that differ.
CALLED bool search_interfaces(const volatile __u64 *interfaces, __u32 index, volatile struct work *work)
{
#pragma unroll
	for (int at = 0; at < SEARCH_STEP; at++) {
		if (interfaces[at] == index)
			return true;
		work->iface++;
	}
	return false;
}

// Returns whether the frame can bypass user space, and counts it if so.
CALLED bool bypass(struct __sk_buff *skb, bool may_shed)
{
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !shared)
		return false;
	const __u32 index = skb->ifindex;
	work->iface = 0;
#pragma unroll
	for (int at = 0; at < BYPASS_INTERFACES; at += SEARCH_STEP) {
		if (search_interfaces(&shared->interfaces[at], index, work))
			break;
	}
	struct bypassed *bypassed = map_lookup_elem(&atm_bypassed, &work->iface);
	if (!bypassed)
		return false;
	if (is_other_vlan(skb))
		bypassed->other_vlan++;
	else if (is_for_host(skb, work, shared))
		bypassed->host++;
	else if (may_shed && exceeds_backlog(work, shared))
		bypassed->shed++;
	else
		return false;
	return true;
}
