# docs/TESTING.md lists the targets. Those that build a lab need root, or user namespaces.

LAB = $(or $(CARGO_TARGET_DIR),target)/debug/lab
CHAOS = $(or $(CARGO_TARGET_DIR),target)/debug/chaos
SIM = $(or $(CARGO_TARGET_DIR),target)/debug/sim

# buf lints the .proto files.
BUF_VERSION = 1.76.0
BUF_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/buf-$(BUF_VERSION)
BUF = $(BUF_DIR)/node_modules/.bin/buf
# cargo-deny checks the dependencies. It is compiled here unless micromamba can install it.
DENY_VERSION = 0.19.0
DENY_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/deny-$(DENY_VERSION)
DENY = $(DENY_DIR)/bin/cargo-deny
# mdBook builds the site of `make docs`. It is installed in the same way.
MDBOOK_VERSION = 0.5.2
MDBOOK_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/mdbook-$(MDBOOK_VERSION)
# `make deb` and `make rpm` write here.
PACKAGES = $(or $(CARGO_TARGET_DIR),target)/packages
# They build for ARCH, amd64 or arm64. Zig links against the glibc of RHEL 8, on any machine.
ARCH ?= $(if $(filter aarch64,$(shell uname -m)),arm64,amd64)
GLIBC = 2.28
TRIPLE = $(or $(TRIPLE_$(ARCH)),$(error ARCH must be amd64 or arm64))
TRIPLE_amd64 = x86_64-unknown-linux-gnu
TRIPLE_arm64 = aarch64-unknown-linux-gnu
RELEASE = $(or $(CARGO_TARGET_DIR),target)/$(TRIPLE)/dist
ZIG_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/zigbuild
ZIG_VERSIONS = cargo-zigbuild==0.24.1 ziglang==0.17.1
# The tests of the forwarding core write their frames here.
CAPTURES = $(abspath $(or $(CARGO_TARGET_DIR),target))/captures
# The packages that chaos-tests/guest/run needs.
QEMU = qemu-system-x86_64:qemu-system-x86 busybox:busybox-static depmod:kmod
# atm-kubernetes is a workspace of its own, and has its own build directory.
CONTROLLER_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/kubernetes
CONTROLLER_CARGO = cd cli/kubernetes && CARGO_TARGET_DIR=$(CONTROLLER_DIR) cargo
# Its tests run these versions of Kubernetes, etcd and Helm, from conda-forge.
KUBERNETES_VERSION = 1.34.3
ETCD_VERSION = 3.4.16
HELM_VERSION = 4.2.0
KUBERNETES_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/kubernetes-$(KUBERNETES_VERSION)
# Each test's time and each failure's output go here.
RESULTS = $(or $(CARGO_TARGET_DIR),target)/test-results
# The benchmarks have targets of their own. They enable no further feature of any dependency.
CRATES = --workspace --exclude bench
SEEDS ?= 100

.PHONY: acceptance bench bench-ecmp bench-engine bench-failover bird bpf bpf-check buf bugs bugs-e2e build chaos \
  check clang contracts databases deb deb-tools demo deny dns fresh ftp gate instructions \
  ipvs-fixtures keepalived lint mail-packages matrix peers planted proxy \
  record-release routing rpm rpm-tools sim test \
  test-ansible test-capture test-clients test-console test-full test-guest test-import test-monitoring \
  test-notify test-offload-off test-package test-pnet test-setup test-slow tools \
  kubernetes-image lint-kubernetes test-kubernetes \
  docs fuzz release soak test-container test-systems test-upgrade zig \
  build-bench linters python rust steady test-bench test-scripts

# Takes PROGRAM:PACKAGE pairs. As root, installs the packages of the missing programs; otherwise,
# names them.
define install
	@missing=; for p in $(1); do \
	  PATH="$$PATH:/usr/sbin:/sbin" command -v $${p%%:*} >/dev/null || missing="$$missing $${p##*:}"; done; \
	if [ -n "$$missing" ] && [ "$$(id -u)" = 0 ]; then \
	  echo "installing$$missing"; \
	  apt-get update -qq; \
	  for p in $$missing; do \
	    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $$p >/dev/null || echo "not installed: $$p"; \
	  done; \
	elif [ -n "$$missing" ]; then \
	  echo "left out:$$missing (as root: apt-get install$$missing)"; \
	fi
endef

# The tutorial's mail cluster under a series of faults. KEEP=1 leaves it up, with its console.
# DEMO='--output json' passes other options to `lab demo`.
demo: rust tools mail-packages
	cargo build --profile demo $(CRATES) --bin atmd --bin atmctl --bin atm-agent --bin lab
	$(or $(CARGO_TARGET_DIR),target)/demo/lab demo --dir target/demo-run $(if $(KEEP),--keep) $(DEMO)

build: rust
	cargo build $(CRATES) --lib --bins --tests

build-bench: rust
	cargo build --workspace --bin bench --test translate

# Takes cargo's options that select test programs, and the options of .ci/run-tests.
TEST_PROGRAMS = cargo test $(CRATES) --no-run --message-format json-render-diagnostics
RUN_TESTS = .ci/run-tests --results $(RESULTS) $(if $(RESUME),--resume)
run_tests = $(TEST_PROGRAMS) $(1) | $(RUN_TESTS) $(if $(TEST_THREADS),--jobs $(TEST_THREADS)) $(2)
renew = $(if $(RENEW),$(if $(ONLY),$(error RENEW needs all tests),cp $(RESULTS)/times $(1)))

# A change must not fail by the luck of a draw. test-capture, a part of test-full, draws new cases.
check test: export PROPTEST_RNG_SEED ?= 1

# Run this before each commit. It needs no root.
check: linters python
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	$(call run_tests,--lib --bins --test atmctl --test atmd --test agents --test translate)

# All tests but the slow ones. ONLY=p01 runs those with "p01" in their name. RENEW=yes records the
# times by which later runs are scheduled.
test: tools bird dns ftp mail-packages python build
	$(call run_tests,--tests,$(ONLY))
	$(call renew,.ci/test-times)

# Everything that has not yet passed for this source tree, also after a part has failed. It needs
# root. PARTS='bugs matrix' runs only these parts.
ACCEPTANCE = test-import test-clients test-notify test-console test-monitoring test-package \
  test-setup test-ansible test-container test-upgrade test-systems
PARTS = test test-scripts test-bench test-capture instructions bugs test-offload-off test-pnet \
  test-slow matrix steady test-guest $(ACCEPTANCE) test-kubernetes
# A variable such as ONLY would let a fraction of a part count as the whole.
REFUSED = $(sort $(if $(ONLY),ONLY) $(foreach name,$(filter-out PARTS CARGO_%,$(.VARIABLES)), \
  $(if $(findstring command line,$(origin $(name))),$(name))))
test-full: python
	$(if $(REFUSED),$(error test-full runs whole parts; leave out $(REFUSED)))
	@unshare --net --mount true || { echo "test-full needs root, and namespaces"; exit 69; }
	$(call install,git:git)
	.ci/run-full --results $(or $(CARGO_TARGET_DIR),target)/test-full $(PARTS)

# The tests of the scripts in .ci.
test-scripts: python
	$(call install,git:git)
	python3 .ci/test_scripts.py

# The tests of the benchmarks, slow ones too. `translate` is there for the same reason as in `demo`.
test-bench: private CRATES = --workspace
test-bench: tools bird keepalived python build
	$(call run_tests,--bin bench --test translate,--include-ignored)

# Nothing runs beside the slow tests that depend on a time or need the whole machine.
ALONE = failover_time:: most_of_the_machine room:: server_changes_behind_ecmp replacement::
test-slow: tools databases dns ftp keepalived mail-packages proxy routing python planted build
	$(call run_tests,--tests,--ignored --times .ci/slow-test-times $(ALONE:%=--alone %) $(ONLY))
	$(call renew,.ci/slow-test-times)

# tshark checks every frame that the tests of the forwarding core emit. A test program writes one
# capture, so cargo runs these tests, in one process.
test-capture: rust
	$(call install,tshark:tshark)
	ATM_PCAP_DIR=$(CAPTURES) cargo test $(CRATES) --no-fail-fast --lib
	dataplane/core/judge-capture $(CAPTURES)/dataplane-core.pcapng

# The promises and the forwarding scenarios again, with every packet in user space.
test-offload-off: tools bird dns ftp python build
	export ATM_OFFLOAD=off; $(call run_tests,--test e2e,promises:: forwarding::)

# The promises and the forwarding scenarios again, on the pnet port.
test-pnet: tools bird dns ftp python build
	export ATM_PORT=pnet; $(call run_tests,--test e2e,promises:: forwarding::)

# Runs the daemon on a simulated network, disk and clock, for SEEDS seeds from SEED on.
sim: build
	$(SIM) run --seed $(or $(SEED),1) --seeds $(SEEDS)

# The same with an optimised simulator, whose build pays off after some hundred seeds.
.PHONY: sim-long
sim-long: rust
	cargo run --profile sim -p sim -- run --seed $(or $(SEED),1) --seeds $(SEEDS)

# Static checks of everything: Rust, its documentation, BPF, the API and the dependencies.
lint: linters bpf-check contracts deny
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# The object is committed, so a build needs no clang. Its bytes depend on the version of clang.
# Of the debug information, it keeps only the BTF types, which describe a map to the loader.
BPF = dataplane/bpf/src/atm.bpf
BPF_CC = clang-14 -target bpfel -mcpu=v2 -O2 -ffreestanding -fno-strict-aliasing -Wall -Wextra -Werror \
  -idirafter /usr/include/$$(gcc -print-multiarch) -g -fdebug-compilation-dir=. -c $(BPF).c -o - | \
  llvm-objcopy-14 --strip-debug --remove-section=.BTF.ext --remove-section=.rel.BTF.ext -
bpf: clang
	$(BPF_CC) $(BPF).o && chmod -x $(BPF).o

bpf-check: clang
	$(BPF_CC) - | cmp - $(BPF).o || { echo "$(BPF).o is not what clang-14 makes of its source: make bpf"; exit 1; }

clang:
	$(call install,clang-14:clang-14 llvm-objcopy-14:llvm-14)

# Checks licences and sources of the dependencies, and security advisories if they can be fetched.
deny: rust
	@test -x $(DENY) || micromamba create -qy -p $(DENY_DIR) -c conda-forge cargo-deny=$(DENY_VERSION) 2>/dev/null || \
	  cargo install --locked --debug --root $(DENY_DIR) cargo-deny@$(DENY_VERSION)
	@what="bans licenses sources"; \
	  if timeout 60 $(DENY) fetch db 2>/dev/null; then what="$$what advisories"; else echo "left out: security advisories (cannot fetch the database)"; fi; \
	  $(DENY) check $$what && $(DENY) --manifest-path cli/kubernetes/Cargo.toml check --config deny.toml $$what

# Lints the .proto files, and checks that they are compatible with the last release.
contracts: buf
	@! test -x $(BUF) || { cd proto && $(BUF) lint && $(BUF) breaking --against released.binpb; }

# Records this version's protocols, names and data directories, which later builds must accept.
record-release: buf tools bird python build
	cd proto && $(BUF) build --exclude-source-info --output released.binpb
	export RENEW=yes; $(call run_tests,--test e2e,released::)

buf:
	@test -x $(BUF) || { \
	  timeout 60 npm install --no-save --fetch-retries=0 --prefix $(BUF_DIR) @bufbuild/buf@$(BUF_VERSION) && \
	  $(BUF) --version; } >/dev/null 2>&1 || { \
	  rm -rf $(BUF_DIR); echo "left out: buf (npm is missing, or cannot install it)"; }

# Counts the instructions of each forwarding decision, and compares them with the recorded counts.
# RENEW=yes records them again.
instructions: rust
	$(call install,valgrind:valgrind)
	cargo bench --profile dist -p dataplane-core --features testing --bench decide -- --instructions $(if $(RENEW),--renew)

release: rust
	@$(ZIG_DIR)/bin/pip freeze 2>/dev/null | xargs | grep -qxF '$(ZIG_VERSIONS)' || $(MAKE) zig
	PATH="$(ZIG_DIR)/bin:$$PATH" cargo zigbuild --profile dist --locked --target $(TRIPLE).$(GLIBC) \
	  --workspace --bin atmd --bin atmctl --bin atm-agent

zig:
	$(call install,/usr/share/doc/python3-venv:python3-venv)
	python3 -m venv $(ZIG_DIR)
	$(ZIG_DIR)/bin/pip install --quiet $(ZIG_VERSIONS)

deb rpm: %: release %-tools
	packaging/build $@ $(RELEASE) $(PACKAGES)

# A package for arm64 is made with these on other machines.
CROSS = $(if $(filter-out $(shell uname -m)-%,$(TRIPLE)),qemu-aarch64-static:qemu-user-static \
  aarch64-linux-gnu-strip:binutils-aarch64-linux-gnu \
  /usr/aarch64-linux-gnu/lib/libc.so.6:libc6-arm64-cross)
deb-tools:
	$(call install,pandoc:pandoc dpkg-gencontrol:dpkg-dev $(CROSS))

rpm-tools:
	$(call install,pandoc:pandoc rpmbuild:rpm $(CROSS))

# Installs the release package on Debian 11, 12 and 13 in qemu, each with its own kernel, and fails
# over. ONLY=11 selects one, and ARCH=arm64 tests that package.
test-systems: tools build $(if $(ATM_DEB),,deb)
	$(call install,mmdebstrap:mmdebstrap mke2fs:e2fsprogs curl:curl /usr/bin/python3:python3 \
	  $(if $(filter arm64,$(ARCH)),qemu-system-aarch64:qemu-system-arm,qemu-system-x86_64:qemu-system-x86))
	ATM_DEB=$(or $(ATM_DEB),$$(ls -t $(PACKAGES)/atm_*_$(ARCH).deb | head -n 1)) \
	  /usr/bin/python3 chaos-tests/acceptance/test_systems.py -v $(if $(ONLY),-k $(ONLY))

# Upgrades clusters host by host under traffic, from the package of a revision or from a file.
# FROM defaults to the last release.
test-upgrade: tools deb-tools $(if $(ATM_PROGRAMS),,build)
	$(call install,debootstrap:debootstrap git:git curl:curl)
	ATM_FROM=$(FROM) /usr/bin/python3 chaos-tests/acceptance/test_upgrade.py -v

# A pair from packaging/container/compose.yaml, with the real image under podman.
test-container: tools deb-tools $(if $(ATM_PROGRAMS),,build)
	$(call install,debootstrap:debootstrap podman:podman runc:runc docker-compose:docker-compose \
	  curl:curl)
	/usr/bin/python3 chaos-tests/acceptance/test_container.py -v

# Installs a package of the debug programs, or ATM_DEB=FILE, on bare Debian 12 hosts with systemd.
test-package: tools deb-tools rpm-tools $(if $(ATM_PROGRAMS),,build)
	$(call install,debootstrap:debootstrap prometheus:prometheus man:man-db lintian:lintian)
	$(call install,chromium:chromium chromedriver:chromium-driver \
	  $(PYTHON_LIB)/selenium:python3-selenium $(PYTHON_LIB)/aiosmtpd:python3-aiosmtpd)
	/usr/bin/python3 chaos-tests/acceptance/test_package.py -v
	/usr/bin/python3 chaos-tests/acceptance/test_host_updates.py -v

# Sets up two clusters on such hosts as the documents say, and counts the commands and files.
test-setup: tools deb-tools $(if $(ATM_PROGRAMS),,build)
	$(call install,debootstrap:debootstrap curl:curl)
	/usr/bin/python3 chaos-tests/acceptance/test_setup.py -v

# The Ansible role, over ssh to such hosts.
test-ansible: tools deb-tools $(if $(ATM_PROGRAMS),,build)
	$(call install,debootstrap:debootstrap ansible-playbook:ansible-core ssh:openssh-client curl:curl)
	/usr/bin/python3 chaos-tests/acceptance/test_ansible.py -v

# Tests that need root and large third-party programs.
acceptance: $(ACCEPTANCE)

# The console in Chromium. Screenshots go to target/console.
test-console: tools routing $(if $(ATM_PROGRAMS),,build)
	$(call install,chromium:chromium chromedriver:chromium-driver pk12util:libnss3-tools \
	  $(PYTHON_LIB)/selenium:python3-selenium)
	/usr/bin/python3 chaos-tests/acceptance/test_console.py -v
	/usr/bin/python3 chaos-tests/acceptance/test_console_size.py -v
	/usr/bin/python3 chaos-tests/acceptance/test_console_routed.py -v

# Causes the fault of each alert and checks the rules with promtool. QUIET=3600 adds a quiet hour.
test-monitoring: tools $(if $(ATM_PROGRAMS),,build)
	$(call install,promtool:prometheus curl:curl faketime:faketime /usr/bin/python3:python3)
	ATM_QUIET_SECONDS=$(QUIET) /usr/bin/python3 chaos-tests/acceptance/test_monitoring.py -v

# The programs of packaging/notify, with an HTTP and an SMTP server.
test-notify: tools $(if $(ATM_PROGRAMS),,build)
	$(call install,curl:curl jq:jq $(PYTHON_LIB)/aiosmtpd:python3-aiosmtpd)
	/usr/bin/python3 chaos-tests/acceptance/test_notify.py -v

# The clients of docs/examples, built as docs/API.md says.
PYTHON_LIB = /usr/lib/python3/dist-packages
GO_LIB = /usr/share/gocode/src
test-clients: tools $(if $(ATM_PROGRAMS),,build)
	$(call install,$(PYTHON_LIB)/grpc:python3-grpcio $(PYTHON_LIB)/google/protobuf:python3-protobuf \
	  grpc_python_plugin:protobuf-compiler-grpc go:golang-go \
	  $(GO_LIB)/github.com/golang/protobuf:golang-github-golang-protobuf-1-5-dev \
	  $(GO_LIB)/google.golang.org/grpc:golang-google-grpc-dev \
	  protoc-gen-go:protoc-gen-go protoc-gen-go-grpc:protoc-gen-go-grpc)
	/usr/bin/python3 chaos-tests/acceptance/test_clients.py -v

# Imports the samples of Debian's keepalived package, and compares imported files with keepalived.
test-import: tools keepalived $(if $(ATM_PROGRAMS),,build)
	$(call install,/usr/bin/python3:python3)
	/usr/bin/python3 chaos-tests/acceptance/test_import.py -v
	/usr/bin/python3 chaos-tests/acceptance/test_keepalived.py -v

# atm-kubernetes, with a real etcd, API server, kube-proxy and kubelet. ONLY=cordon selects tests.
test-kubernetes: lint-kubernetes tools deb-tools $(if $(ATM_PROGRAMS),,build)
	$(CONTROLLER_CARGO) test --locked
	$(CONTROLLER_CARGO) build --locked
	$(call install,containerd:containerd runc:runc /usr/lib/cni/ptp:containernetworking-plugins \
	  busybox:busybox-static podman:podman openssl:openssl /usr/bin/python3:python3 \
	  iptables:iptables debootstrap:debootstrap)
	@test -x $(KUBERNETES_DIR)/bin/helm || micromamba create -qy -p $(KUBERNETES_DIR) -c conda-forge \
	  kubernetes=$(KUBERNETES_VERSION) etcd=$(ETCD_VERSION) kubernetes-helm=$(HELM_VERSION) || \
	  { echo "micromamba is needed, to install Kubernetes, etcd and Helm from conda-forge"; exit 69; }
	PATH="$(KUBERNETES_DIR)/bin:$$PATH" /usr/bin/python3 -m unittest discover -v \
	  -s chaos-tests/acceptance -p 'test_kubernetes*.py' $(if $(ONLY),-k $(ONLY))

lint-kubernetes: linters
	$(CONTROLLER_CARGO) fmt --check
	$(CONTROLLER_CARGO) clippy --locked --all-targets -- -D warnings

# The container image of atm-kubernetes, in podman's storage. IMAGE=NAME:TAG names it.
kubernetes-image: rust
	$(call install,podman:podman)
	$(CONTROLLER_CARGO) build --locked --release
	packaging/kubernetes/build-image $(CONTROLLER_DIR)/release/atm-kubernetes $(or $(IMAGE),atm-kubernetes)

# The documents as a searchable site, in target/site.
docs: python
	@test -x $(MDBOOK_DIR)/bin/mdbook || \
	  micromamba create -qy -p $(MDBOOK_DIR) -c conda-forge mdbook=$(MDBOOK_VERSION) 2>/dev/null || \
	  cargo install --locked --debug --root $(MDBOOK_DIR) mdbook@$(MDBOOK_VERSION)
	packaging/site $(MDBOOK_DIR)/bin/mdbook $(or $(CARGO_TARGET_DIR),target)/site

# Everything that CI runs for a change.
gate:
	.ci/run

# Runs `make demo test` on a bare Debian 12. RUN=gate runs other targets.
fresh:
	$(call install,debootstrap:debootstrap)
	.ci/fresh $(RUN)

# Measures a cluster beside routing, nftables, HAProxy and IPVS. BENCH='bulk --rounds 3' measures
# one part and only prints it. With `--write docs/PERFORMANCE.md`, it replaces that part's section.
bench: rust tools clang routing keepalived
	$(call install,haproxy:haproxy curl:curl ipvsadm:ipvsadm $(QEMU))
	cargo build --profile dist --workspace --bin atmd --bin atmctl --bin bench
	$(or $(CARGO_TARGET_DIR),target)/dist/bench performance $(or $(BENCH),--write docs/PERFORMANCE.md)

# The time of one forwarding decision. JSON=decide.json also writes the table as JSON.
bench-engine: rust
	cargo bench --profile dist -p dataplane-core --features testing --bench decide -- $(if $(JSON),--json $(abspath $(JSON)))

# Measures failover beside keepalived, conntrackd and ucarp. An interrupted run continues where it
# stopped. BENCH='--trials 5' measures less.
bench-failover: tools peers build build-bench
	$(or $(CARGO_TARGET_DIR),target)/debug/bench failover --write docs $(BENCH)

# Measures lost connections behind ECMP beside nftables, and how long a route outlives its ATM.
bench-ecmp: tools routing build build-bench
	$(or $(CARGO_TARGET_DIR),target)/debug/bench ecmp --write docs/FAILOVER.md $(BENCH)

# Records again what Debian's IPVS does with the frames of tests/e2e/forwarding/ipvs.rs.
IPVS_FIXTURES = chaos-tests/tests/e2e/forwarding/ipvs
ipvs-fixtures: tools
	$(call install,$(QEMU) ipvsadm:ipvsadm $(PYTHON_LIB)/scapy:python3-scapy)
	chaos-tests/guest/run '/usr/bin/python3 chaos-tests/guest/record_ipvs.py $(IPVS_FIXTURES)' $(IPVS_FIXTURES)

# The tests that depend on the kernel, under Debian's own in qemu: filters without tcx, VLANs, bonds,
# tunnel devices, and the mail tutorial with NFS. GUEST_TESTS=FILTER runs others.
GUEST_TESTS ?= dataplane:: foreign_traffic:: interface_kinds:: operations::restart:: \
  addresses_routes_and_rules_move_with_the_lease the_kernel_of_a_server_decapsulates \
  the_printed_commands_open_the_kernels_tunnel an_atm_becomes_a_server_as_well
test-guest: tools mail-packages build
	$(call install,$(QEMU) exportfs:nfs-kernel-server)
	mkdir -p $(RESULTS)
	$(TEST_PROGRAMS) --test e2e >$(RESULTS)/programs.json
	chaos-tests/guest/run 'modprobe -a nfsd nfsv4; /usr/bin/python3 $(RUN_TESTS) --jobs 1 \
	  --include-ignored $(GUEST_TESTS) <$(RESULTS)/programs.json' $(RESULTS)

# Injects random faults for ten minutes, then checks the history. TIME=8h SEED=4711 runs others.
# ROUTED=1 lets all ATMs forward behind a router with ECMP, and ATMS=2 runs a pair. CONF=FILE tests
# that configuration, with one lasting fault at a time.
chaos: tools bird build
	$(CHAOS) run --time $(or $(TIME),10m) $(if $(SEED),--seed $(SEED)) $(if $(ROUTED),--routed) \
	  $(if $(ATMS),--atms $(ATMS)) $(if $(CONF),--conf $(CONF))

# Lets each fault stay in each cluster shape, beside keepalived, and judges what clients get. An
# interrupted run continues. MATRIX='--shape pair --fault lossy' runs less: see docs/FAILOVER.md.
matrix: tools bird keepalived build
	$(CHAOS) matrix --dir $(or $(CARGO_TARGET_DIR),target)/matrix $(MATRIX)

# Checks that nothing moves in any shape beside busy CPUs and with 1 % loss. TIME=2m is shorter.
steady: tools bird build
	$(CHAOS) steady --dir $(or $(CARGO_TARGET_DIR),target)/steady $(if $(TIME),--time $(TIME))

# Runs the release build for two hours, with traffic, new versions and a fault each minute, and
# plots what it uses. TIME=20m is shorter, and ATMS=2 runs a pair.
soak: tools build release
	$(CHAOS) soak --atmd $(RELEASE)/atmd $(if $(TIME),--time $(TIME)) $(if $(ATMS),--atms $(ATMS))

# Coverage-guided fuzzing, ten minutes for each input format. FUZZ='--seconds 60 bgp' runs less.
fuzz: rust python
	$(call install,c++:g++)
	chaos-tests/fuzzing/run $(FUZZ)

# Mutation tests: each planted bug must make a unit test or the simulator fail. Needs no lab.
# BUGS='--bug no-lease-wait' simulates only that one.
PLANTED_UNIT = cargo test -p dataplane-core --features planted --lib planted
bugs: planted
	$(SIM) bugs $(BUGS)
	$(PLANTED_UNIT)
	$(PLANTED_UNIT) -- --list | grep -q expiry_by_local_clock
	cargo test -p failover --features planted --lib planted_bug

# The same bugs in real daemons, in a lab.
bugs-e2e: tools build planted
	$(CHAOS) bugs $(BUGS)

# Builds the simulator and the daemon with the planted bugs. The daemon is a cargo example, so it
# never replaces atmd.
planted: rust
	cargo build --workspace --bin sim --example atmd-planted --features node/planted,sim/planted

# Installs Rust, or prints the command that does. A dependency has parts in C.
rust:
	@.ci/need-rust
	$(call install,cc:build-essential)

linters: rust
	$(call install,cargo-fmt:rustfmt-web cargo-clippy:rust-web-clippy)

# The test runner is a Python program.
python:
	$(call install,python3:python3)

# The lab and the daemon need ip and nft, and the script of `atmctl server setup` needs sysctl.
# Tests use ethtool to turn off the offloads of a veth.
tools:
	$(call install,ip:iproute2 nft:nftables sysctl:procps ethtool:ethtool curl:curl jq:jq)
	@PATH="$$PATH:/usr/sbin:/sbin"; command -v ip >/dev/null && command -v nft >/dev/null || { echo "ip and nft are needed"; exit 69; }

# A real DNS server, for the tests of UDP.
dns:
	$(call install,dnsmasq:dnsmasq-base)

# A real FTP server, for the tests of services with several ports.
ftp:
	$(call install,vsftpd:vsftpd curl:curl python3:python3)

# The databases of docs/how-to/single-writer.md.
databases:
	$(call install,pg_ctlcluster:postgresql redis-server:redis-server)

# The other programs of the how-to pages about floating addresses.
proxy:
	$(call install,haproxy:haproxy ping:iputils-ping)

# The routing daemons of `lab up --routed`.
routing: bird
	$(call install,/usr/lib/frr/bgpd:frr)

bird:
	$(call install,bird:bird2)

# The mail daemons and clients of the demo and the tutorial.
mail-packages:
	$(call install,postfix:postfix /usr/lib/dovecot/imap:dovecot-imapd /usr/lib/dovecot/pop3:dovecot-pop3d swaks:swaks curl:curl \
	  python3:python3 hostname:hostname)

# The products that the matrix and the failover benchmark compare with.
keepalived:
	$(call install,keepalived:keepalived conntrackd:conntrackd conntrack:conntrack)

peers: keepalived
