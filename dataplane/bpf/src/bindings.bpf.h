// Decides whether the kernel forwards a frame, and where to (ADR-0022).

// Returns whether the copied flow entry is consistent, by verifying its seal (a hash of the key and
// the contents). The map reuses a deleted entry's memory immediately, even while a program is
// reading it.
INLINE bool is_sealed(const struct work *work)
{
	const __u64 *key = (const void *)&work->key, *entry = (const void *)&work->entry;
	__u64 seal = 0;
#pragma unroll
	for (int at = 0; at < 14; at++)
		seal = ((seal << 23 | seal >> 41) ^ (at < 5 ? key[at] : entry[at - 3])) * 0x2545f491;
	return seal == work->entry.seal;
}

// Returns whether `work->entry` is valid and covers the frame, and prepares the link header if so.
INLINE bool applies(struct work *work, volatile struct shared *shared, bool is_xdp)
{
	const struct flow_entry *entry = &work->entry;
	if (shared->interfaces[entry->iface_in] != work->interface_in ||
	    !(work->is_to_host || is_same_address(work->in.link, entry->link_in)))
		return false;
	if (work->packet_len > entry->mtu || (entry->action >= TUNNEL4 && work->ip_len > 0xffff - 40))
		return false;
	const __u32 *offset = map_lookup_elem(&atm_offsets, &entry->counter);
	if (!offset || entry->generation != (__u32)(shared->generation + *offset))
		return false;
	__u64 now = work->now = ktime_get_boot_ns();
	if (now >= shared->deadline || entry->epoch != (__u32)shared->epoch || now < shared->paused_until)
		return false;
	work->interface_out = shared->interfaces[entry->iface_out];
	copy(work->out.link, entry->link_out, 12);
	work->out.type = work->in.type;
	// Leave frames for a different egress interface to tc, because some drivers silently drop frames
	// that XDP redirects.
	return is_xdp ? work->interface_out == work->interface_in : work->interface_out != 0;
}

INLINE bool has_flow_entry(struct work *work, volatile struct shared *shared, bool is_xdp)
{
	void *entries = only(&atm_entries);
	if (!entries || work->changes_state)
		return false;
	struct flow_entry *found = map_lookup_elem(entries, &work->key);
	if (!found)
		return false;
	work->entry = *found;
	asm volatile("" ::: "memory");
	if (!is_sealed(work) || !applies(work, shared, is_xdp))
		return false;
	found->last_use = work->now;
	return true;
}

// This function and `hash_address` must match dataplane/core/src/scheduler/hash.rs.
INLINE __u64 hash_word(__u64 hash, __u64 word)
{
	word = (hash ^ word) + 0x9e3779b97f4a7c15;
	word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
	word = (word ^ word >> 27) * 0x94d049bb133111eb;
	return word ^ word >> 31;
}

// Hashes the source address without its last `host_bits`, which are fewer than it has.
INLINE __u64 hash_address(__u64 seed, const struct key *key, __u8 host_bits)
{
	const __u64 *half = (const void *)key->addresses.source;
	__u64 mask = ~0ull << host_bits % 64;
	if (!key->is_ipv6)
		return hash_word(seed, __builtin_bswap32(key->addresses.source[0]) & mask);
	seed = hash_word(seed, __builtin_bswap64(half[0]) & (host_bits < 64 ? ~0ull : mask));
	return hash_word(seed, __builtin_bswap64(half[1]) & (host_bits < 64 ? mask : 0));
}

// Returns a word of an array, or `missing` if there is none at this index.
INLINE __u64 word_at(struct work *work, void *map, __u32 index, __u64 missing)
{
	work->index = index;
	const volatile __u64 *word = map_lookup_elem(map, &work->index);
	return word ? *word : missing;
}

// An atomic exchange is the only full memory barrier that BPF has.
INLINE void memory_barrier(struct work *work)
{
	__sync_lock_test_and_set(&work->barrier, 0);
}

// Returns the 1-based index of a sticky client's template, or 0 if the client is not cached. The
// low bits of its hash select a word, which has the other bits and the index.
INLINE __u16 find_client(struct work *work)
{
	__u32 first = work->homes.table * SLOT_WORDS;
	__u64 secret = word_at(work, &atm_slots, first + CLIENTS, 0);
	__u64 hash = hash_address(secret, &work->key, work->homes.host_bits);
	__u64 word = word_at(work, &atm_slots, first + hash % CLIENTS, 0);
	return word / CLIENTS == hash / CLIENTS ? word % CLIENTS : 0;
}

// Like `find_client`, for the Maglev slot of a hash.
INLINE __u16 find_slot(struct work *work, __u64 hash)
{
	__u64 slot = (hash >> 32) * SLOTS >> 32;
	return word_at(work, &atm_slots, work->homes.table * SLOT_WORDS + slot / 4, 0) >> slot % 4 * 16;
}

// Copies the template for the segment's hashed server to `work->entry`, and stores the template's
// index in `work->index`. Returns false if there is no template, or if user space must handle this
// connection or source.
INLINE bool find_template(struct work *work)
{
	work->service = work->key;
	__builtin_memset(work->service.addresses.source, 0, 16);
	work->service.ports &= 0xffff0000;
	const struct service *homes = map_lookup_elem(&atm_services, &work->service);
	if (!homes)
		return false;
	work->homes = *homes;
	__u64 address = hash_address(0, &work->key, 0);
	__u64 hash = hash_word(address, swap16(work->key.ports));
	if (word_at(work, &atm_vetoes, hash % VETOES / 64, -1) >> hash % 64 & 1)
		return false;
	__u16 number = work->homes.rule == BY_CLIENT ? find_client(work) :
		find_slot(work, work->homes.rule == BY_ADDRESS ? address : hash);
	work->index = number - 1;
	const struct flow_entry *template = map_lookup_elem(&atm_templates, &work->index);
	if (!template)
		return false;
	work->entry = *template;
	work->client.prefix_len = 160;
	work->client.is_ipv6 = work->key.is_ipv6;
	copy(work->client.address, work->key.addresses.source, 16);
	const __u32 *only_on = map_lookup_elem(&atm_sources, &work->client);
	return (!only_on || *only_on == work->entry.iface_in) &&
	       !is_same_address(work->in.link, work->in.link + 3);
}

// Invalidates the flow entry of a closing connection. User space removes the entry only when it
// reads the report. Until then, the entry would hide a new handshake on the same ports.
INLINE void void_flow_entry(struct work *work)
{
	void *entries = only(&atm_entries);
	struct flow_entry *found = entries ? map_lookup_elem(entries, &work->key) : 0;
	if (found)
		found->mtu = 0;
}

// Returns whether the segment can go to its hashed server, and reports it to user space if so
// (ADR-0034).
INLINE bool goes_home(struct work *work, volatile struct shared *shared, bool is_xdp)
{
	work->homes_version = shared->homes_version;
	if (!work->homes_version || work->key.protocol != IPPROTO_TCP)
		return false;
	if (work->is_syn && shared->screens && !work->is_admitted)
		return false;
	memory_barrier(work);
	if (!find_template(work) || !applies(work, shared, is_xdp))
		return false;
	struct report *report = ringbuf_reserve(&atm_reports, sizeof(*report), 0);
	if (!report) {
		// A connection whose end went unreported would count as open for hours.
		if (work->changes_state && !work->is_syn)
			return false;
		__sync_fetch_and_or(&shared->unreported, 1ull << work->homes.table % 64);
	}
	// The barrier ensures that either user space sees the reserved report or the bit, or this
	// program sees that the maps were withdrawn.
	memory_barrier(work);
	bool is_current = shared->homes_version == work->homes_version;
	if (!report)
		return is_current;
	if (!is_current) {
		ringbuf_discard(report, BPF_RB_NO_WAKEUP);
		return false;
	}
	copy(report->client, work->key.addresses.source, 16);
	if (work->key.is_ipv6) {
		report->tcp = work->in.v6.transport.tcp;
		report->len = work->ip_len - 40;
	} else {
		report->tcp = work->in.v4.transport.tcp;
		report->len = work->ip_len - 20;
	}
	report->template = work->index;
	if (report->tcp.fin || report->tcp.rst)
		void_flow_entry(work);
	__u64 wake_at = shared->wake_at;
	if (wake_at && ringbuf_query(&atm_reports, BPF_RB_AVAIL_DATA) >= wake_at) {
		shared->wake_at = 0;
		ringbuf_submit(report, BPF_RB_FORCE_WAKEUP);
	} else {
		ringbuf_submit(report, BPF_RB_NO_WAKEUP);
	}
	return true;
}

// Returns whether the fast path forwards this frame of `len` bytes. `segment` is the GSO segment
// size, or 0 if this is not a GSO frame.
INLINE bool decide(struct work *work, void *frame, bool is_xdp, __u32 len, __u32 segment)
{
	// Load as many bytes of the IP and transport headers as the frame's length allows.
	__u32 loaded = len >= 74 ? 74 : len >= 62 ? 62 : len >= 54 ? 54 : 42;
	if ((is_xdp ? xdp_load_bytes : skb_load_bytes)(frame, 0, work->in.link, loaded))
		return false;
	__u32 headers = parse(work), end = ETH_HLEN + work->ip_len;
	// Bytes after the IP packet are allowed only as padding up to the minimum Ethernet frame size.
	if (!headers || end > len || (end < len && len > ETH_ZLEN))
		return false;
	// Leave UDP GSO frames to user space, because the server would decapsulate one as a single large
	// datagram.
	if (segment && (work->key.protocol != IPPROTO_TCP || segment < SEGMENT_MIN))
		return false;
	work->packet_len = segment ? headers + segment : work->ip_len;
	// Count the headers once for each segment of a GSO frame, as `Volume::of_frame` does.
	__u32 further = segment && work->ip_len > headers ? (work->ip_len - headers - 1) / segment : 0;
	work->packets = 1 + further;
	work->bytes = work->ip_len + further * headers;
	volatile struct shared *shared = only(&atm_shared);
	return shared && (has_flow_entry(work, shared, is_xdp) || goes_home(work, shared, is_xdp));
}
