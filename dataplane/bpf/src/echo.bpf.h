// Carries a first packet and its note from the owner to each voter in turn, and back (ADR-0066).

#define NOTES_PORT 7410
// Names the layout of `struct note`.
#define FORMAT 0x314d5441
#define WRAPPER_LEN (sizeof(struct datagram) - offsetof(struct datagram, ip))

#define ROTATE(word, bits) ((word) << (bits) | (word) >> (64 - (bits)))
#define SIP_ROUND() do { \
	v0 += v1; v1 = ROTATE(v1, 13) ^ v0; v0 = ROTATE(v0, 32); \
	v2 += v3; v3 = ROTATE(v3, 16) ^ v2; \
	v0 += v3; v3 = ROTATE(v3, 21) ^ v0; \
	v2 += v1; v1 = ROTATE(v1, 17) ^ v2; v2 = ROTATE(v2, 32); \
} while (0)

// Returns the SipHash-2-4 of the note after its tag, with the key in `work->voter`.
CALLED __u64 sign(const struct work *work)
{
	const volatile __u64 *words = &work->datagram.note.ticket, *key = work->voter.key;
	const int count = sizeof(struct note) / 8 - 1;
	__u64 v0 = key[0] ^ 0x736f6d6570736575, v1 = key[1] ^ 0x646f72616e646f6d;
	__u64 v2 = key[0] ^ 0x6c7967656e657261, v3 = key[1] ^ 0x7465646279746573;
#pragma unroll
	for (int at = 0; at <= count; at++) {
		const __u64 word = at < count ? words[at] : (__u64)count * 8 << 56;
		v3 ^= word;
		SIP_ROUND();
		SIP_ROUND();
		v0 ^= word;
	}
	v2 ^= 0xff;
	SIP_ROUND();
	SIP_ROUND();
	SIP_ROUND();
	SIP_ROUND();
	return v0 ^ v1 ^ v2 ^ v3;
}

// Gives the note to this host's `atmd`, which reads it before it answers a successor.
INLINE bool keep(struct work *work)
{
	return !ringbuf_output(&atm_notes, &work->datagram.note, sizeof(struct note), BPF_RB_NO_WAKEUP);
}

CALLED void load_voter(struct work *work, volatile struct shared *shared)
{
	const __u8 hop = *(volatile __u8 *)&work->datagram.note.hop;
	work->voter = *(struct voter *)&shared->voters[(hop - 1u) % VOTERS_MAX];
}

// Signs `work->datagram`, and sends it as the beginning of the frame.
CALLED int send_datagram(struct __sk_buff *skb, struct work *work)
{
	struct datagram *datagram = &work->datagram;
	datagram->note.tag = sign(work);
	if (skb_store_bytes(skb, 0, datagram->link, ETH_HLEN + WRAPPER_LEN, 0))
		return TC_ACT_SHOT;
	skb->mark = skb->tc_index = 0;
	return redirect(work->interface_out, 0);
}

// Sends a frame that has room for the headers to the voter of its note's hop.
CALLED int send_to_voter(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	struct datagram *datagram = &work->datagram;
	load_voter(work, shared);
	copy(datagram->link, work->voter.egress.link, 12);
	datagram->type = swap16(ETH_P_IP);
	datagram->ip = (struct iphdr){
		.version = 4,
		.ihl = 5,
		.tot_len = swap16(skb->len - ETH_HLEN),
		.frag_off = swap16(DONT_FRAGMENT),
		.ttl = OUTER_TTL,
		.protocol = IPPROTO_UDP,
		.saddr = work->voter.addresses[0],
		.daddr = work->voter.addresses[1],
	};
	datagram->ip.check = checksum(&datagram->ip);
	// The source port spreads the notes over the receiver's cores.
	datagram->udp = (struct udphdr){
		.source = swap16(0xc000 | datagram->note.ticket),
		.dest = swap16(NOTES_PORT),
		.len = swap16(skb->len - ETH_HLEN - sizeof(struct iphdr)),
	};
	datagram->format = FORMAT;
	datagram->note.is_echo = false;
	work->interface_out = shared->interfaces[work->voter.egress.iface];
	return send_datagram(skb, work);
}

// Sends the frame that the filter has claimed. If a note fails, user space has a copy of the frame.
INLINE int send_taken(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	if (!work || work->taken != skb->len || work->interface_in != skb->ifindex)
		return TC_ACT_UNSPEC;
	work->taken = 0;
	if (!work->needs_echo)
		return send_to_server(skb, work);
	volatile struct shared *shared = only(&atm_shared);
	if (!shared || !keep(work) || skb_adjust_room(skb, WRAPPER_LEN, BPF_ADJ_ROOM_MAC, 0))
		return TC_ACT_SHOT;
	return send_to_voter(skb, work, shared);
}

// Keeps another ATM's note, and returns its datagram. That needs no lease, because it goes only to
// the sender's own address.
INLINE int echo(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	struct datagram *datagram = &work->datagram;
	work->voter.key[0] = shared->key[0];
	work->voter.key[1] = shared->key[1];
	if (sign(work) != datagram->note.tag)
		return TC_ACT_UNSPEC;
	if (!keep(work))
		return TC_ACT_SHOT;
	copy(work->out.link, datagram->link, 12);
	copy(datagram->link, work->out.link + 3, 6);
	copy(datagram->link + 3, work->out.link, 6);
	const __u32 owner = datagram->ip.saddr;
	datagram->ip.saddr = datagram->ip.daddr;
	datagram->ip.daddr = owner;
	datagram->note.is_echo = true;
	work->interface_out = skb->ifindex;
	return send_datagram(skb, work);
}

// Sends the first packet in the last voter's echo to its server.
INLINE int release(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	struct note *note = &work->datagram.note;
	work->datagram.type = swap16(note->is_ipv6 ? ETH_P_IPV6 : ETH_P_IP);
	work->may_open = work->is_xdp = work->is_bound = false;
	if (skb_adjust_room(skb, -(__s32)WRAPPER_LEN, BPF_ADJ_ROOM_MAC, 0) ||
	    skb_store_bytes(skb, 2 * ETH_ALEN, &work->datagram.type, 2, 0) ||
	    !parse_frame(work, skb, false, skb->len, 0) || !work->is_syn)
		return TC_ACT_SHOT;
	// This checks the lease, and loads the binding.
	follow_binding(work, shared);
	const __u64 *noted = (const void *)&note->flow, *bound = (const void *)&work->binding.flow;
	if (!work->may_open || !work->is_bound || note->source_port != work->binding.source_port ||
	    (noted[0] ^ bound[0]) | (noted[1] ^ bound[1]) | (noted[2] ^ bound[2]))
		return TC_ACT_SHOT;
	work->interface_in = shared->interfaces[work->binding.iface];
	work->is_to_host = true;
	if (!find_path(work, shared, TO_REPORT) ||
	    __sync_val_compare_and_swap(&shared->tickets[note->ticket % TICKETS], note->ticket, 0) !=
		    note->ticket)
		return TC_ACT_SHOT;
	return send_to_server(skb, work);
}

// Handles a frame if it has a note with the right tag, and otherwise leaves it to the host.
INLINE int receive_note(struct __sk_buff *skb)
{
	if (skb->len < ETH_HLEN + WRAPPER_LEN || skb->len > WRAPPER_LEN + NOTED_FRAME_MAX ||
	    skb->vlan_present)
		return TC_ACT_UNSPEC;
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !shared)
		return TC_ACT_UNSPEC;
	struct datagram *datagram = &work->datagram;
	if (skb_load_bytes(skb, 0, datagram->link, ETH_HLEN + WRAPPER_LEN) ||
	    datagram->type != swap16(ETH_P_IP) || datagram->ip.protocol != IPPROTO_UDP ||
	    datagram->udp.dest != swap16(NOTES_PORT) || datagram->format != FORMAT)
		return TC_ACT_UNSPEC;
	if (!datagram->note.is_echo)
		return echo(skb, work, shared);
	load_voter(work, shared);
	// An unused voter's key is known to all.
	if (!(work->voter.key[0] | work->voter.key[1]) || sign(work) != datagram->note.tag)
		return TC_ACT_UNSPEC;
	if (--datagram->note.hop)
		return send_to_voter(skb, work, shared);
	return release(skb, work, shared);
}
