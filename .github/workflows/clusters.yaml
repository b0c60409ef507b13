# Runs the connectivity test every week on kind, and on Talos Linux with Cilium. It does not gate a release.
# This workflow has never run. Its flags were checked against the sources of kind 0.32.0 and Talos 1.14.0-rc.1, and its
# Helm values and status fields against the chart, documentation and source of Cilium 1.20.5.
name: clusters

on:
  schedule:
    - cron: "11 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  KIND_VERSION: v0.32.0
  TALOS_VERSION: v1.14.7
  CILIUM_VERSION: 1.20.5
  # Talos 1.14 defaults to Kubernetes 1.37, but Cilium 1.20 supports only up to 1.36.
  TALOS_KUBERNETES_VERSION: 1.36.4

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask image
      - run: cargo build --locked --release --package announcer-cli
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: build
          path: |
            target/release/announcer-image.tar
            target/release/kubectl-announcer
          if-no-files-found: error

  test:
    name: ${{ matrix.cluster }}
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # Both clusters have three nodes in 10.5.0.0/24.
        cluster: [kind, talos]
    defaults:
      run:
        # Enables pipefail.
        shell: bash
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: build
      - run: sudo install kubectl-announcer /usr/local/bin

      - name: Create the kind cluster
        if: matrix.cluster == 'kind'
        run: |
          curl -fsSLo kind "https://github.com/kubernetes-sigs/kind/releases/download/$KIND_VERSION/kind-linux-amd64"
          sudo install kind /usr/local/bin
          docker network create kind --subnet 10.5.0.0/24
          kind create cluster --wait 5m --config - << EOF
          apiVersion: kind.x-k8s.io/v1alpha4
          kind: Cluster
          nodes: [{role: control-plane}, {role: worker}, {role: worker}]
          EOF
          for node in $(kind get nodes); do docker exec "$node" mount -t bpf bpf /sys/fs/bpf; done
          kind load image-archive announcer-image.tar

      - name: Create the Talos cluster
        if: matrix.cluster == 'talos'
        run: |
          sudo apt-get update
          sudo apt-get install --yes qemu-system-x86 ovmf
          curl -fsSLo talosctl "https://github.com/siderolabs/talos/releases/download/$TALOS_VERSION/talosctl-linux-amd64"
          sudo install talosctl /usr/local/bin
          docker run --detach --network host registry:2
          # Cilium replaces Flannel and kube-proxy.
          cat > patch.yaml << 'EOF'
          apiVersion: v1alpha1
          kind: KubeFlannelCNIConfig
          $patch: delete
          ---
          apiVersion: v1alpha1
          kind: KubeProxyConfig
          enabled: false
          EOF
          # With BPF host routing, CoreDNS cannot reach the host DNS.
          cat > dns.yaml << 'EOF'
          apiVersion: v1alpha1
          kind: ResolverConfig
          hostDNS: {enabled: true, forwardKubeDNSToHost: false}
          EOF
          # The nodes are VMs, because the bandwidth manager needs sysctls that a node in a container does not have.
          sudo talosctl cluster create qemu --cidr 10.5.0.0/24 --workers 2 --memory-controlplanes 4GiB \
            --registry-mirror localhost:5000=http://10.5.0.1:5000 \
            --kubernetes-version "$TALOS_KUBERNETES_VERSION" --config-patch-controlplanes @patch.yaml \
            --config-patch @dns.yaml
          mkdir -p ~/.kube
          sudo talosctl --nodes 10.5.0.2 kubeconfig - | install --mode 600 /dev/stdin ~/.kube/config
          # Talos forbids SYS_MODULE, and mounts the cgroup file system itself.
          helm install cilium cilium --repo https://helm.cilium.io --version "$CILIUM_VERSION" \
            --namespace kube-system --wait --timeout 10m --values - << EOF
          ipam: {mode: kubernetes}
          kubeProxyReplacement: true
          k8sServiceHost: localhost
          k8sServicePort: 7445
          cgroup: {autoMount: {enabled: false}, hostRoot: /sys/fs/cgroup}
          securityContext:
            capabilities:
              ciliumAgent:
                [CHOWN, DAC_OVERRIDE, FOWNER, IPC_LOCK, KILL, NET_ADMIN, NET_RAW, SETGID, SETUID, SYS_ADMIN, SYS_RESOURCE]
              cleanCiliumState: [NET_ADMIN, SYS_ADMIN, SYS_RESOURCE]
          # The remaining values are those that Talos users commonly add. The CIDR is Talos' default pod subnet, and direct
          # node routes work because the nodes share a LAN.
          routingMode: native
          ipv4NativeRoutingCIDR: 10.244.0.0/16
          autoDirectNodeRoutes: true
          # DSR with an IP option needs native routing.
          loadBalancer: {mode: dsr, dsrDispatch: opt, algorithm: maglev}
          # netkit needs Linux 6.8. netkit and BBR need BPF host routing, which needs BPF masquerading and the
          # kube-proxy replacement.
          bpf: {masquerade: true, datapathMode: netkit}
          bandwidthManager: {enabled: true, bbr: true}
          EOF

      # Cilium disables some features and keeps running if a node lacks their prerequisites.
      - name: Check that Cilium's settings took effect
        if: matrix.cluster == 'talos'
        run: |
          cat > expected.json << 'EOF'
          {
            "kubeProxyReplacement": "True", "routing": "Native", "hostRouting": "BPF", "masquerading": "BPF",
            "mode": "DSR", "dsrDispatch": "IP Option/Extension", "algorithm": "Maglev", "datapathMode": "netkit",
            "bandwidthManager": true, "congestionControl": "bbr"
          }
          EOF
          kubectl wait nodes --all --for condition=Ready --timeout 5m
          kubectl --namespace kube-system rollout status daemonset/cilium --timeout 5m
          pods=$(kubectl --namespace kube-system get pods --selector k8s-app=cilium --output name)
          test "$(wc -w <<< "$pods")" -eq 3
          for pod in $pods; do
            echo "$pod"
            kubectl --namespace kube-system exec "$pod" --container cilium-agent -- cilium-dbg status --output json |
              jq --sort-keys '."kube-proxy-replacement".features.nodePort as $lb | {
                kubeProxyReplacement: ."kube-proxy-replacement".mode,
                routing: .routing."inter-host-routing-mode",
                hostRouting: .routing."intra-host-routing-mode",
                masquerading: .masquerading.mode,
                mode: $lb.mode,
                dsrDispatch: $lb.dsrMode,
                algorithm: $lb.algorithm,
                datapathMode: ."datapath-mode",
                bandwidthManager: ."bandwidth-manager".enabled,
                congestionControl: ."bandwidth-manager".congestionControl
              }' | diff --unified <(jq --sort-keys . expected.json) -
          done

      - name: Install announcer with kustomize
        if: matrix.cluster == 'kind'
        run: kubectl apply --server-side --kustomize deploy/base
      - name: Install announcer with xtask
        if: matrix.cluster == 'talos'
        run: |
          rustup toolchain install
          cargo xtask deploy --yes --archive announcer-image.tar --image localhost:5000/announcer --insecure-registry

      - name: Test connectivity
        run: |
          kubectl wait nodes --all --for condition=Ready --timeout 5m
          kubectl --namespace announcer-system rollout status daemonset/announcer --timeout 5m
          kubectl apply --filename - << EOF
          apiVersion: announcer.dev/v1alpha1
          kind: LoadBalancerIPPool
          metadata: {name: lan}
          spec: {blocks: [{start: 10.5.0.240, stop: 10.5.0.249}]}
          EOF
          kubectl announcer connectivity test --move-leader --timeout 3m --report "$GITHUB_STEP_SUMMARY"
      - name: Print the agents' logs
        if: failure()
        run: |
          kubectl get pods --all-namespaces --output wide
          kubectl --namespace announcer-system logs --selector app.kubernetes.io/name=announcer --prefix --tail 500
      - name: Print Cilium's logs
        if: failure() && matrix.cluster == 'talos'
        run: kubectl --namespace kube-system logs --selector k8s-app=cilium --container cilium-agent --prefix --tail 500
