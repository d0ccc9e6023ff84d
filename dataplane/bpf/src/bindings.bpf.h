// Decides whether the kernel forwards a frame, and where to (ADR-0065).
//
// A binding gives a five-tuple its service and server, and their path says how to get there. All
// else goes to user space unchanged, except for the first packets that open.bpf.h takes.

// The kind and the length of the MSS option, as a little-endian word.
#define MSS_OPTION 0x0402
// The bits of a `struct clients`, apart from its `prefix_len`.
#define CLIENTS_BITS (8 * (sizeof(struct clients) - 4))

#define SEALED_WORDS_MAX 7

// A hash map reuses a deleted entry's memory at once, even while a program is reading it. A value
// therefore has a seal: a hash of its key and its other words.
INLINE __u64 seal_words(__u64 seal, const void *words, int count)
{
	// clang unrolls only a loop whose bound it knows before inlining. Without CAP_PERFMON, the
	// verifier of Linux 6.1 refuses the offsets of one that remains.
#pragma unroll
	for (int at = 0; at < SEALED_WORDS_MAX; at++) {
		if (at < count)
			seal = ((seal << 23 | seal >> 41) ^ ((const __u64 *)words)[at]) * 0x2545f491;
	}
	return seal;
}

CALLED __u64 seal_binding(const struct key *key, const struct binding *binding)
{
	return seal_words(seal_words(1, key, 5), &binding->flow, 4);
}

// This function and `hash_address` repeat dataplane/core/src/scheduler/hash.rs.
INLINE __u64 hash_word(__u64 hash, __u64 word)
{
	word = (hash ^ word) + 0x9e3779b97f4a7c15;
	word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
	word = (word ^ word >> 27) * 0x94d049bb133111eb;
	return word ^ word >> 31;
}

INLINE __u64 hash_address(const struct key *key)
{
	const __u64 *half = (const void *)key->addresses.source;
	if (!key->is_ipv6)
		return hash_word(0, __builtin_bswap32(key->addresses.source[0]));
	return hash_word(hash_word(0, __builtin_bswap64(half[0])), __builtin_bswap64(half[1]));
}

// An atomic exchange is the only full memory barrier that BPF has.
INLINE void memory_barrier(struct work *work)
{
	__sync_lock_test_and_set(&work->barrier, 0);
}

// Completes a reply's path with the route to its client, and sets its new five-tuple.
INLINE bool route_reply(struct work *work, volatile struct shared *shared)
{
	const struct flow *flow = &work->binding.flow;
	work->clients.prefix_len = CLIENTS_BITS;
	work->clients.scope = shared->routes_scope;
	copy(work->clients.vip, work->path.addresses.source, 16);
	work->clients.port = work->clients.protocol = 0;
	work->clients.is_ipv6 = work->key.is_ipv6;
	copy(work->clients.address, flow->client, 16);
	const struct egress *egress = map_lookup_elem(&atm_routes, &work->clients);
	if (!egress)
		return false;
	work->path.egress = *egress;
	copy(work->to.addresses.destination, flow->client, 16);
	work->to.ports = flow->vip_port | flow->client_port << 16;
	return true;
}

// Sets the five-tuple that a NAT server gets.
INLINE void translate_request(struct work *work)
{
	__u16 source_port = work->binding.source_port;
	if (!work->path.has_source || !source_port) {
		copy(work->to.addresses.source, work->key.addresses.source, 16);
		source_port = work->key.ports;
	}
	work->to.ports = source_port | (work->path.port ?: work->key.ports >> 16) << 16;
}

// Lowers the MSS of a SYN as `clamp_mss` does. Returns false if that option may come later.
INLINE bool clamp_mss(struct work *work)
{
	if ((__u16)work->option != MSS_OPTION)
		return !(__u8)work->option;
	const __u16 max = work->path.egress.mtu - (work->key.is_ipv6 ? 60 : 40);
	if (swap16(work->option >> 16) > max)
		work->new_option = MSS_OPTION | swap16(max) << 16;
	return true;
}

// Returns whether the path of `work->binding` has this right and can carry the frame. If so, it
// prepares the new five-tuple and the link header.
CALLED bool find_path(struct work *work, volatile struct shared *shared, enum right right)
{
	const struct binding *binding = &work->binding;
	work->mac = shared->macs[binding->iface];
	const __u16 *own = (const void *)&work->mac;
	if (shared->interfaces[binding->iface] != work->interface_in ||
	    !(work->is_to_host || is_same_address(work->in.link, own)) ||
	    is_same_address(work->in.link + 3, own))
		return false;
	work->path_key.service = binding->flow.service;
	work->path_key.server = binding->flow.server;
	work->path_key.is_reply = binding->is_reply;
	const struct path *found = map_lookup_elem(&atm_paths, &work->path_key);
	if (!found)
		return false;
	work->path = *found;
	asm volatile("" ::: "memory");
	const struct path *path = &work->path;
	if (path->seal != seal_words(seal_words(1, &work->path_key, 1), &path->addresses, 7) ||
	    path->right < right)
		return false;
	work->to.addresses = path->addresses;
	work->new_option = work->option;
	if (path->action == NAT) {
		if (!binding->is_reply)
			translate_request(work);
		else if (!route_reply(work, shared))
			return false;
		if (!clamp_mss(work))
			return false;
	}
	if (work->packet_len > path->egress.mtu || (path->action >= TUNNEL4 && work->ip_len > 0xffff - 40))
		return false;
	work->interface_out = shared->interfaces[path->egress.iface];
	copy(work->out.link, path->egress.link, 12);
	work->out.type = work->in.type;
	// Leave frames for a different egress interface to tc, because some drivers silently drop frames
	// that XDP redirects.
	return work->is_xdp ? work->interface_out == work->interface_in : work->interface_out != 0;
}

// Returns false if the map is full, or if another connection has one of the keys.
CALLED bool insert(struct work *work)
{
	void *bindings = only(&atm_bindings);
	if (!bindings)
		return false;
	if (work->path.has_replies && map_update_elem(bindings, &work->reply_key, &work->reply, BPF_NOEXIST))
		return false;
	if (!map_update_elem(bindings, &work->key, &work->binding, BPF_NOEXIST))
		return true;
	if (work->path.has_replies)
		map_delete_elem(bindings, &work->reply_key);
	return false;
}

// Lets a first packet pass without a binding, because user space is too far behind to learn of it.
// The connection is then untracked, as with a full table.
INLINE bool overflow(struct work *work, volatile struct shared *shared)
{
	void *bindings = only(&atm_bindings);
	if (!bindings || (work->path.has_replies && map_lookup_elem(bindings, &work->reply_key)))
		return false;
	const __u16 service = work->binding.flow.service;
	__sync_fetch_and_or(&shared->unreported[service / 64], 1ull << service % 64);
	shared->has_unreported = true;
	memory_barrier(work);
	return shared->version == work->version;
}

// Completes the report of the packet, and wakes user space if it has asked for that.
CALLED void submit(struct report *slot, struct work *work, volatile struct shared *shared)
{
	struct report *report = &work->report;
	report->flow = work->binding.flow;
	report->tcp = work->in.v4.transport.tcp;
	report->len = work->ip_len - 20;
	asm volatile("" ::: "memory");
	if (work->key.is_ipv6) {
		report->tcp = work->in.v6.transport.tcp;
		report->len = work->ip_len - 40;
	}
	report->is_reply = work->binding.is_reply;
	report->is_new = !work->is_bound;
	*slot = *report;
	__u64 wake_at = shared->wake_at;
	if (wake_at && ringbuf_query(&atm_reports, BPF_RB_AVAIL_DATA) >= wake_at) {
		shared->wake_at = 0;
		ringbuf_submit(slot, BPF_RB_FORCE_WAKEUP);
	} else {
		ringbuf_submit(slot, BPF_RB_NO_WAKEUP);
	}
}

// Inserts the packet's bindings if they are new. Call this after reserving its report: either user
// space sees that and waits for it, or this program sees the new version. So user space knows
// every binding.
INLINE bool commit(struct work *work, volatile struct shared *shared)
{
	memory_barrier(work);
	return shared->version == work->version && (work->is_bound || insert(work));
}

// Tells user space of the packet. Returns false if the packet must go there itself.
CALLED bool report(struct work *work, volatile struct shared *shared)
{
	struct report *slot = ringbuf_reserve(&atm_reports, sizeof(*slot), 0);
	if (!slot)
		return !work->is_bound && overflow(work, shared);
	if (!commit(work, shared)) {
		ringbuf_discard(slot, BPF_RB_NO_WAKEUP);
		return false;
	}
	submit(slot, work, shared);
	return true;
}

// Returns whether the parsed frame is forwarded by its binding. Otherwise `may_open` says whether
// `open_connection` may still forward it.
INLINE bool follow_binding(struct work *work, volatile struct shared *shared)
{
	const __u64 now = ktime_get_boot_ns();
	if (now >= shared->deadline || shared->epoch != shared->bindings_epoch || now < shared->paused_until)
		return false;
	work->report.at = now;
	work->version = shared->version;
	void *bindings = only(&atm_bindings);
	if (!bindings)
		return false;
	const bool opens = work->is_syn || work->key.protocol == IPPROTO_UDP;
	struct binding *found = map_lookup_elem(bindings, &work->key);
	if (!found) {
		work->is_bound = false;
		work->may_open = opens;
		return false;
	}
	work->binding = *found;
	asm volatile("" ::: "memory");
	if (work->binding.seal != seal_binding(&work->key, &work->binding))
		return false;
	if (work->binding.mode == QUIET) {
		if (work->changes_state || !find_path(work, shared, TO_FORWARD))
			return false;
		found->last_use = now;
		return true;
	}
	work->is_bound = true;
	if (work->binding.mode == PUNT || !work->version)
		return false;
	// The client may be using the ports of a closed connection again.
	if (work->is_syn || (opens && !work->binding.is_reply)) {
		work->may_open = !work->binding.is_reply;
		return false;
	}
	// `wlc` must not wait until user space has read of the close.
	const __u64 load = work->binding.last_use;
	if (load && work->changes_state) {
		found->last_use = 0;
		__sync_fetch_and_add(&shared->loads[(load - 1) % LOADS], -1ull << 32);
	}
	return find_path(work, shared, TO_REPORT) && report(work, shared);
}
