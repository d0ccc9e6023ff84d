// The guard, which hides the forwarder's traffic from the host's own stack, and the screen, which
// lets the host's firewall judge the first packet of each balanced connection (ADR-0054).
//
// A first packet arrives twice. The first time, the socket filter keeps it from the forwarder, and
// the guard queues a clone at the same interface and sends the original up the stack. If that
// survives the input chains, it reaches one of our sockets, whose filter notes the admission and
// drops it. The clone then arrives, and goes to the forwarder only if it finds that note.

HELPER(__u32, get_smp_processor_id, void);
HELPER(long, clone_redirect, void *, __u32, __u64);
HELPER(long, skb_change_tail, void *, __u32, __u64);
HELPER(long, sk_assign, void *, void *, __u64);
HELPER(long, sk_release, void *);

// The mark routes the original to the host. The priority identifies it, because some firewalls
// overwrite every mark. Its lower three bytes number the packet. Both must match screen.rs.
#define SCREEN_MARK 0x5c
#define SCREEN_PRIORITY 0x41000000
// The values of `tc_index` for a clone, and for a packet with which this host tests its firewall.
// It is the only field that every kernel preserves in a redirect to the ingress hook.
#define CLONE 0x4154
#define REHEARSAL 0x4155

#define PROBE_PORT 0xffff
#define ARP_OPERATION 6
#define ARP_SENDER 14
#define ARP_REQUEST 1
#define ECHO_REQUEST 8
#define ECHO_REQUEST6 128
#define SECOND_NS 1000000000ull

// A value of `atm_guarded`. The bits and the layout must match guard.rs.
enum { HIDDEN = 1, FLOATS = 2, OWN = 4, OUTBOUND = 8 };
struct guarded {
	__u32 roles;
	// The numbers of three sets in `atm_ports`. The set 0 is empty.
	__u32 service_ports, check_ports, reply_ports;
	__u32 checked_from[4];
};

// A key of `atm_blocked`.
struct network {
	__u32 prefix_len, is_ipv6, address[4];
};

// A connection that the kernel itself has sent or routed to a service port of a NAT server.
struct direct {
	__u64 expires, opening_until;
};

// The firewall's verdicts on the packets of one connection.
struct admission {
	// The number of admitted packets whose clones are still queued. Several CPUs may have
	// packets of one flow.
	__s64 clones;
	// The time until which a UDP flow counts as established. Each datagram extends it.
	__u64 established_until;
};
// Conntrack's timeout for UDP (`nf_conntrack_udp_timeout`).
#define FLOW_NS (30 * SECOND_NS)

// Per-CPU scratch space for the current packet.
struct packet {
	// IPv4 addresses are stored in IPv4-mapped form. The ports are 0 in a later fragment.
	struct key key, reversed;
	struct headers headers;
	struct direct direct;
	struct admission admission;
	// All zero for an address that the guard does not know.
	struct guarded from, to;
	struct source lookup;
	struct network network;
	__u32 transport, number, has_more_fragments, is_later_fragment;
	// The TCP flags, or the ICMP type.
	__u8 flags;
	__u8 extension[4] __attribute__((aligned(4)));
	__u16 mac[3];
	// Counts the packets that this CPU has shown to the firewall.
	__u16 screened;
};

SEC("maps") struct map atm_packet = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct packet), 1, 0 };
SEC("maps") struct map atm_guarded = { BPF_MAP_TYPE_HASH, 16, sizeof(struct guarded), 1 << 17, BPF_F_NO_PREALLOC };
// The keys are those of the fence, with the number of a set in place of the address.
SEC("maps") struct map atm_ports = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct source), 4, 1 << 22, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_blocked = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct network), 4, 1 << 16, BPF_F_NO_PREALLOC };
// Keyed by the request's direction. User space removes the expired entries.
SEC("maps") struct map atm_direct = { BPF_MAP_TYPE_HASH, sizeof(struct key), sizeof(struct direct), 1 << 16, BPF_F_NO_PREALLOC };
// The MAC address of each interface, by its index.
SEC("maps") struct map atm_macs = { BPF_MAP_TYPE_HASH, 4, 6, 512, BPF_F_NO_PREALLOC };
// It has room for eight full queues of clones. A UDP flow that is evicted is only judged again.
SEC("maps") struct map atm_admitted = { BPF_MAP_TYPE_LRU_HASH, sizeof(struct key), sizeof(struct admission), 8192, 0 };
// The sockets that take admitted packets: TCP and UDP for IPv4, and then for IPv6.
SEC("maps") struct map atm_sinks = { BPF_MAP_TYPE_SOCKMAP, 4, 4, 4, 0 };

INLINE bool load_header(struct __sk_buff *skb, void *to, __u32 len, bool pulled)
{
	return pulled ? load_network(skb, 0, to, len) : !skb_load_bytes(skb, ETH_HLEN, to, len);
}

// Starts the key with the packet's addresses. Returns false if it is no IP packet. Unless the stack
// has `pulled` the IP header, that may lie outside the linear part, which `load_network` reads.
INLINE bool load_ip(struct __sk_buff *skb, struct packet *packet, bool pulled)
{
	struct addresses *to = &packet->key.addresses;
	__builtin_memset(&packet->key, 0, sizeof(packet->key));
	if (skb->protocol == swap16(ETH_P_IPV6)) {
		const struct ipv6hdr *ip = &packet->headers.v6.ip;
		if (!load_header(skb, (void *)ip, sizeof(*ip), pulled))
			return false;
		copy(to, (const __u64 *)ip + 1, 32);
		packet->key.is_ipv6 = true;
		return true;
	}
	const struct iphdr *ip = &packet->headers.v4.ip;
	if (skb->protocol != swap16(ETH_P_IP) || !load_header(skb, (void *)ip, sizeof(*ip), pulled))
		return false;
	to->source[2] = to->destination[2] = __builtin_bswap32(0xffff);
	to->source[3] = ip->saddr;
	to->destination[3] = ip->daddr;
	return true;
}

INLINE bool load_addresses(struct __sk_buff *skb, struct packet *packet)
{
	return load_ip(skb, packet, false);
}

// Skips the extension headers that the core skips. Without CAP_PERFMON, the verifier accepts no
// loop.
INLINE void skip_extensions(struct __sk_buff *skb, struct packet *packet)
{
	packet->key.protocol = packet->headers.v6.ip.nexthdr;
	packet->transport = sizeof(struct ipv6hdr);
#pragma unroll
	for (int left = EXTENSIONS_MAX; left; left--) {
		if (!is_extension(packet->key.protocol) || packet->is_later_fragment ||
		    skb_load_bytes(skb, ETH_HLEN + packet->transport, packet->extension, 4))
			return;
		const __u16 place = swap16(*(const __u16 *)&packet->extension[2]);
		if (*(volatile __u8 *)&packet->key.protocol == IPPROTO_FRAGMENT) {
			packet->is_later_fragment = place & FRAGMENT_OFFSET6;
			packet->has_more_fragments = place & MORE_FRAGMENTS6;
			packet->transport += 8;
		} else {
			packet->transport += 8 + packet->extension[1] * 8;
		}
		packet->key.protocol = packet->extension[0];
	}
}

// Completes the key after `load_addresses`. A field that cannot be loaded is zero.
CALLED void load_transport(struct __sk_buff *skb, struct packet *packet)
{
	packet->is_later_fragment = packet->has_more_fragments = packet->flags = 0;
	if (packet->key.is_ipv6) {
		skip_extensions(skb, packet);
	} else {
		const struct iphdr *ip = &packet->headers.v4.ip;
		packet->key.protocol = ip->protocol;
		packet->transport = ip->ihl * 4;
		packet->is_later_fragment = ip->frag_off & swap16(FRAGMENT_OFFSET);
		packet->has_more_fragments = ip->frag_off & swap16(MORE_FRAGMENTS);
	}
	if (packet->is_later_fragment)
		return;
	const __u32 at = ETH_HLEN + packet->transport;
	skb_load_bytes(skb, at, &packet->key.ports, 4);
	skb_load_bytes(skb, at + (packet->key.protocol == IPPROTO_TCP ? 13 : 0), &packet->flags, 1);
}

INLINE __u16 source_port(const struct packet *packet)
{
	return packet->key.ports;
}

INLINE __u16 destination_port(const struct packet *packet)
{
	return packet->key.ports >> 16;
}

// Returns whether a set has this port, in network byte order, of the packet's protocol.
INLINE bool has_port(struct packet *packet, __u32 set, __u16 port)
{
	if (!set)
		return false;
	packet->lookup = (struct source){ .prefix_len = 160, .address[3] = set };
	packet->lookup.protocol = packet->key.protocol;
	packet->lookup.port[0] = port;
	packet->lookup.port[1] = port >> 8;
	return map_lookup_elem(&atm_ports, &packet->lookup);
}

INLINE const struct guarded *find_source(const struct packet *packet)
{
	return map_lookup_elem(&atm_guarded, packet->key.addresses.source);
}

INLINE const struct guarded *find_destination(const struct packet *packet)
{
	return map_lookup_elem(&atm_guarded, packet->key.addresses.destination);
}

// Copies an address's entry. Without CAP_PERFMON, the verifier refuses a second test of a pointer.
INLINE bool load_guarded(struct guarded *to, const struct guarded *found)
{
	if (!found) {
		*to = (struct guarded){};
		return false;
	}
	*to = *found;
	return true;
}

// Returns false for a frame that the kernel passes on to a VLAN or macvlan device.
INLINE bool is_for_interface(struct __sk_buff *skb)
{
	return skb->pkt_type != PACKET_OTHERHOST && !is_other_vlan(skb);
}

// Returns whether the frame may open a balanced connection. A backup only relays it, and must not
// reject it in the name of the VIP.
INLINE bool needs_admission(struct __sk_buff *skb, volatile struct shared *shared)
{
	struct packet *packet = only(&atm_packet);
	if (!packet || !is_for_interface(skb) || !load_addresses(skb, packet))
		return false;
	const struct guarded *to = find_destination(packet);
	if (!to || !to->service_ports)
		return false;
	const __u64 now = ktime_get_boot_ns();
	if (now >= shared->deadline)
		return false;
	load_transport(skb, packet);
	// More extension headers may hide a SYN from us, but not from the core. It is never admitted.
	if (packet->key.is_ipv6 && is_extension(packet->key.protocol))
		return !packet->is_later_fragment;
	if (packet->key.protocol == IPPROTO_TCP) {
		if ((packet->flags & (SYN | ACK)) != SYN)
			return false;
		// Another ATM's probe opens no connection, and says nothing about the clients' rules.
		if (source_port(packet) == PROBE_PORT) {
			const struct guarded *from = find_source(packet);
			if (from && from->roles & OWN)
				return false;
		}
		// This covers a port that the forwarder has before the guard does.
		if (to->roles & HIDDEN)
			return true;
	}
	if (!has_port(packet, to->service_ports, destination_port(packet)))
		return false;
	struct admission *admission = map_lookup_elem(&atm_admitted, &packet->key);
	if (!admission || now >= admission->established_until)
		return true;
	admission->established_until = now + FLOW_NS;
	return false;
}

// Returns whether the firewall has admitted the original of this clone.
INLINE bool take_admission(struct __sk_buff *skb, volatile struct shared *shared)
{
	struct packet *packet = only(&atm_packet);
	if (!packet || !load_addresses(skb, packet))
		return false;
	load_transport(skb, packet);
	struct admission *admission = map_lookup_elem(&atm_admitted, &packet->key);
	if (!admission || admission->clones <= 0) {
		__sync_fetch_and_add(&shared->refused, 1);
		return false;
	}
	__sync_fetch_and_add(&admission->clones, -1);
	if (packet->key.protocol == IPPROTO_UDP)
		admission->established_until = ktime_get_boot_ns() + FLOW_NS;
	else if (admission->clones <= 0)
		map_delete_elem(&atm_admitted, &packet->key);
	return true;
}

// The first step of a socket filter. Returns false if the frame must not reach the forwarder.
INLINE bool begin_frame(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	work->screened = 0;
	work->is_admitted = skb->tc_index == CLONE;
	if (work->is_admitted)
		return take_admission(skb, shared);
	return skb->tc_index != REHEARSAL;
}

// Returns true if the frame must go to the firewall first, and tells the guard so.
INLINE bool withhold(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	if (!shared->screens || work->is_admitted || !needs_admission(skb, shared))
		return false;
	work->screened = skb->len;
	return true;
}

// Turns the first fragment of a datagram into an empty datagram. The firewall would otherwise wait
// for the other fragments, which go to the forwarder. Returns true on failure.
INLINE bool make_whole(struct __sk_buff *skb, struct packet *packet)
{
	struct headers *headers = &packet->headers;
	const __u16 len = swap16(sizeof(struct udphdr));
	if (!packet->key.is_ipv6) {
		struct iphdr *ip = &headers->v4.ip;
		ip->ihl = 5;
		ip->tot_len = swap16(28);
		ip->frag_off = ip->check = 0;
		ip->check = checksum(ip);
		headers->v4.transport.ports = packet->key.ports;
		headers->v4.transport.udp.len = len;
		headers->v4.transport.udp.check = 0;
		return skb_change_tail(skb, ETH_HLEN + 28, 0) || skb_store_bytes(skb, ETH_HLEN, ip, 28, 0);
	}
	const __u32 *word = (const void *)&packet->key.addresses;
	__u64 sum = (__u64)packet->key.ports + 2 * len + swap16(IPPROTO_UDP);
#pragma unroll
	for (int at = 0; at < 8; at++)
		sum += word[at];
	headers->v6.ip.nexthdr = IPPROTO_UDP;
	headers->v6.ip.payload_len = len;
	headers->v6.transport.ports = packet->key.ports;
	headers->v6.transport.udp.len = len;
	headers->v6.transport.udp.check = (__u16)~fold(sum) ?: 0xffff;
	return skb_change_tail(skb, ETH_HLEN + 48, 0) || skb_store_bytes(skb, ETH_HLEN, &headers->v6, 48, 0);
}

// Queues the frame at its interface again. Returns true on failure.
INLINE bool queue_clone(struct __sk_buff *skb, struct packet *packet)
{
	// The kernel classifies the clone by the interface's own MAC address, whereas a bond in mode
	// balance-alb also receives at those of its members.
	packet->number = skb->ifindex;
	const __u16 *own = map_lookup_elem(&atm_macs, &packet->number);
	if (own && skb->pkt_type == PACKET_HOST && !skb_load_bytes(skb, 0, packet->mac, 6) &&
	    !is_same_address(own, packet->mac))
		skb_store_bytes(skb, 0, own, 6, 0);
	skb->tc_index = CLONE;
	const bool has_failed = clone_redirect(skb, skb->ifindex, BPF_F_INGRESS);
	skb->tc_index = 0;
	return has_failed;
}

// Sends the packet up the stack. The kernel forwards no packet that has a socket, and ours replies
// to nothing, so the packet can do no harm whatever the rules and routes are.
INLINE int show_to_firewall(struct __sk_buff *skb, struct packet *packet)
{
	const bool is_udp = packet->key.protocol == IPPROTO_UDP;
	packet->number = packet->key.is_ipv6 * 2 + is_udp;
	if (is_udp && packet->has_more_fragments && make_whole(skb, packet))
		return TC_ACT_SHOT;
	void *sink = map_lookup_elem(&atm_sinks, &packet->number);
	if (!sink)
		return TC_ACT_SHOT;
	const long error = sk_assign(skb, sink, 0);
	sk_release(sink);
	skb->mark = SCREEN_MARK;
	skb->priority = SCREEN_PRIORITY | (get_smp_processor_id() & 0xff) << 16 | packet->screened++;
	// Other tc programs must not take this packet for a client's.
	return error ? TC_ACT_SHOT : TC_ACT_OK;
}

// The filter of a sink, which sees the packet from its transport header on.
INLINE int admit(struct __sk_buff *skb, __u8 protocol)
{
	struct packet *packet = only(&atm_packet);
	if (!packet || skb->priority >> 24 != SCREEN_PRIORITY >> 24 || !load_ip(skb, packet, true))
		return 0;
	packet->key.protocol = protocol;
	skb_load_bytes(skb, 0, &packet->key.ports, 4);
	packet->admission = (struct admission){ .clones = 1 };
	if (!map_update_elem(&atm_admitted, &packet->key, &packet->admission, BPF_NOEXIST))
		return 0;
	struct admission *admission = map_lookup_elem(&atm_admitted, &packet->key);
	if (admission)
		__sync_fetch_and_add(&admission->clones, 1);
	return 0;
}

SEC("socket") int atm_admit_tcp(struct __sk_buff *skb)
{
	return admit(skb, IPPROTO_TCP);
}

SEC("socket") int atm_admit_udp(struct __sk_buff *skb)
{
	return admit(skb, IPPROTO_UDP);
}

// The packet socket's filter if there is no fast path.
SEC("socket") int atm_screen(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (work && shared && (!begin_frame(skb, work, shared) || withhold(skb, work, shared)))
		return 0;
	return is_other_vlan(skb) ? OTHER_VLAN_LEN : skb->len;
}

// Returns whether the host's own programs must not get this packet for a floating address. A backup
// relays such packets, so its kernel must not route them too.
INLINE bool is_kept_from_floating(struct packet *packet, volatile struct shared *shared)
{
	packet->network.prefix_len = 160;
	packet->network.is_ipv6 = packet->key.is_ipv6;
	copy(packet->network.address, packet->key.addresses.source, 16);
	if (map_lookup_elem(&atm_blocked, &packet->network) || ktime_get_boot_ns() >= shared->deadline)
		return true;
	if (!shared->fence_always)
		return false;
	packet->lookup = (struct source){ .prefix_len = 128 };
	copy(packet->lookup.address, packet->key.addresses.destination, 16);
	const __u32 *fenced = map_lookup_elem(&atm_fenced, &packet->lookup);
	return fenced && *fenced & FENCE_ALWAYS;
}

INLINE struct key *reverse_key(struct packet *packet)
{
	struct key *key = &packet->reversed;
	*key = packet->key;
	copy(key->addresses.source, packet->key.addresses.destination, 16);
	copy(key->addresses.destination, packet->key.addresses.source, 16);
	key->ports = packet->key.ports >> 16 | packet->key.ports << 16;
	return key;
}

// Returns whether a NAT server's packet replies to the kernel, rather than to the forwarder. A
// client may reuse its port for the VIP. That SYN-ACK follows no SYN, and ends the old connection.
INLINE bool is_direct_reply(struct packet *packet, const struct guarded *server)
{
	const __u64 *to = (const void *)packet->key.addresses.destination;
	const __u64 *checked_from = (const void *)server->checked_from;
	if (to[0] == checked_from[0] && to[1] == checked_from[1])
		return true;
	struct direct *direct = map_lookup_elem(&atm_direct, reverse_key(packet));
	if (!direct)
		return false;
	const __u64 now = ktime_get_boot_ns();
	// The timeouts follow RFC 5382 REQ-5 and RFC 4787 REQ-5.
	if (packet->key.protocol == IPPROTO_TCP && packet->flags & SYN)
		direct->expires = now < direct->opening_until ? now + 124 * 60 * SECOND_NS : 0;
	return now < direct->expires;
}

// Returns whether the forwarder handles this packet. It must match `FirewallSpec::ruleset`.
INLINE bool is_hidden(struct __sk_buff *skb, struct packet *packet, volatile struct shared *shared)
{
	const struct guarded *to = &packet->to, *from = &packet->from;
	if (load_guarded(&packet->to, find_destination(packet)) && to->roles & HIDDEN)
		return true;
	if (!load_guarded(&packet->from, find_source(packet)) && !(to->roles & FLOATS))
		return false;
	load_transport(skb, packet);
	if (to->roles & FLOATS && (has_port(packet, to->service_ports, destination_port(packet)) ||
				   is_kept_from_floating(packet, shared)))
		return true;
	if (from->roles & (HIDDEN | FLOATS) && has_port(packet, to->check_ports, destination_port(packet)))
		return true;
	if (skb->pkt_type != PACKET_HOST)
		return false;
	if (from->roles & OUTBOUND && !(to->roles & (OWN | FLOATS))) {
		const __u8 protocol = packet->key.protocol;
		if (protocol == IPPROTO_TCP || protocol == IPPROTO_UDP ||
		    (protocol == IPPROTO_ICMP && packet->flags == ECHO_REQUEST) ||
		    (protocol == IPPROTO_ICMPV6 && packet->flags == ECHO_REQUEST6))
			return true;
	}
	return has_port(packet, from->reply_ports, source_port(packet)) && !is_direct_reply(packet, from);
}

// Runs at the tc ingress hook, even after atmd has exited.
SEC("classifier") int atm_guard(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	struct packet *packet = only(&atm_packet);
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !packet || !shared)
		return TC_ACT_UNSPEC;
	// `atm_forward` may run later, or may already have ended with a dying process.
	const int sent = send_taken(skb);
	if (sent != TC_ACT_UNSPEC)
		return sent;
	if (skb->tc_index == CLONE)
		return TC_ACT_SHOT;
	if (!is_for_interface(skb) || !load_addresses(skb, packet))
		return TC_ACT_UNSPEC;
	if (work->screened != skb->len && skb->tc_index != REHEARSAL)
		return is_hidden(skb, packet, shared) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
	work->screened = 0;
	load_transport(skb, packet);
	if (skb->tc_index != REHEARSAL && queue_clone(skb, packet)) {
		__sync_fetch_and_add(&shared->refused, 1);
		return TC_ACT_SHOT;
	}
	return show_to_firewall(skb, packet);
}

// Takes the replies to this packet off the fast path. The client may have had the same port for a
// VIP, whose binding would translate them and keep them from the host.
INLINE void unbind_replies(struct packet *packet)
{
	struct key *key = reverse_key(packet);
	if (!key->is_ipv6) {
		const __u32 server = key->addresses.source[3], client = key->addresses.destination[3];
		key->addresses = (struct addresses){ .source[0] = server, .destination[0] = client };
	}
	void *bindings = only(&atm_bindings);
	struct binding *binding = bindings ? map_lookup_elem(bindings, key) : 0;
	if (binding)
		binding->seal = 0;
}

// Notes a packet that the kernel sends to a service port of a NAT server. Conntrack is not used,
// because it would apply to all of the host's traffic.
INLINE void track_direct(struct __sk_buff *skb, struct packet *packet)
{
	const struct guarded *server = load_addresses(skb, packet) ? find_destination(packet) : 0;
	if (!server || !server->reply_ports)
		return;
	const __u64 *from = (const void *)packet->key.addresses.source;
	const __u64 *checked_from = (const void *)server->checked_from;
	if (from[0] == checked_from[0] && from[1] == checked_from[1])
		return;
	load_transport(skb, packet);
	if (!has_port(packet, server->reply_ports, destination_port(packet)))
		return;
	if (packet->key.protocol == IPPROTO_UDP || packet->flags & SYN)
		unbind_replies(packet);
	struct direct *direct = map_lookup_elem(&atm_direct, &packet->key);
	if (!direct) {
		packet->direct = (struct direct){};
		map_update_elem(&atm_direct, &packet->key, &packet->direct, BPF_NOEXIST);
		direct = map_lookup_elem(&atm_direct, &packet->key);
	}
	if (!direct)
		return;
	const __u64 now = ktime_get_boot_ns();
	if (packet->key.protocol == IPPROTO_UDP) {
		direct->expires = now + 2 * 60 * SECOND_NS;
		return;
	}
	direct->opening_until = packet->flags & SYN ? now + 3 * SECOND_NS : 0;
	if (packet->flags & (SYN | FIN | RST))
		direct->expires = now + 60 * SECOND_NS;
	else if (packet->flags & PSH || now >= direct->expires)
		direct->expires = now + 124 * 60 * SECOND_NS;
}

// The screen's routes make the kernel take a VIP for a source address, as in a rejection. Its ARP
// must still not claim that VIP (P1), so a request becomes a probe (RFC 5227).
INLINE int disown_arp(struct __sk_buff *skb, struct packet *packet)
{
	__u32 *sender = packet->key.addresses.source;
	sender[0] = sender[1] = 0;
	sender[2] = __builtin_bswap32(0xffff);
	load_network(skb, ARP_SENDER, &sender[3], 4);
	const struct guarded *from = find_source(packet);
	if (!from || !(from->roles & HIDDEN))
		return TC_ACT_UNSPEC;
	load_network(skb, ARP_OPERATION, packet->extension, 2);
	if (packet->extension[1] != ARP_REQUEST || skb_store_bytes(skb, ETH_HLEN + ARP_SENDER, sender, 4, 0))
		return TC_ACT_SHOT;
	return TC_ACT_UNSPEC;
}

// Runs at the tc egress hook while there are NAT servers or a screen, even after atmd has exited.
SEC("classifier") int atm_guard_out(struct __sk_buff *skb)
{
	struct packet *packet = only(&atm_packet);
	if (!packet || skb->mark == TX_MARK || is_other_vlan(skb))
		return TC_ACT_UNSPEC;
	// No real frame has a source MAC address of zero.
	if (skb->mark == SCREEN_MARK && !skb_load_bytes(skb, ETH_ALEN, packet->mac, 6) &&
	    !(packet->mac[0] | packet->mac[1] | packet->mac[2])) {
		skb->tc_index = REHEARSAL;
		return redirect(skb->ifindex, BPF_F_INGRESS);
	}
	if (skb->protocol == swap16(ETH_P_ARP))
		return disown_arp(skb, packet);
	track_direct(skb, packet);
	return TC_ACT_UNSPEC;
}
