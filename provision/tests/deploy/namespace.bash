# shellcheck shell=bash
# The scenario of deploy/chains that brings a deleted namespace back, as docs/guides/kubernetes.md describes it.
# kube-apiserver and kube-controller-manager run on db-5. There are no nodes, so the pods stay pending.

chain namespace \
    kubernetes_runs_a_shop \
    "deleted_namespace_returns_from_the_archive kubernetes_runs_a_shop"

SHOP_PODS=api/v1/namespaces/shop/pods
SHOP_RESOURCES=(
    api/v1/namespaces/shop/{pods,services,endpoints,secrets,configmaps,serviceaccounts,persistentvolumeclaims}
    apis/apps/v1/namespaces/shop/{deployments,replicasets}
    apis/discovery.k8s.io/v1/namespaces/shop/endpointslices
    apis/example.com/v1/namespaces/shop/widgets
)

# kube PATH [CURL-OPTION...]
kube() {
    in_network db-5 curl --silent --show-error --fail-with-body --noproxy '*' --cacert "$WORK/db-5/root/certs/apiserver.crt" \
        --oauth2-bearer test "https://$(address db-5):6443/$1" "${@:2}"
}

# kube_create PATH YAML
kube_create() {
    kube "$1" --header 'Content-Type: application/yaml' --data-binary "$2" >/dev/null
}

# kube_has PATH JQ-CONDITION
kube_has() {
    kube "$1" 2>/dev/null | jq --exit-status "$2" >/dev/null 2>&1
}

kube_lacks() {
    [[ $(kube "$1" 2>&1) == *'"NotFound"'* ]]
}

shop_uids() {
    local path
    for path in "${SHOP_RESOURCES[@]}"; do
        kube "$path" | jq --raw-output '.kind + " " + (.items[].metadata | .name + " " + .uid)'
    done
    kube api/v1/namespaces/shop | jq --raw-output '.status.phase + " " + .metadata.uid'
}

# Returns once the garbage collector works, which it shows by deleting an orphan.
start_controllers() {
    on db-5 systemd-run --quiet --collect --unit=controllers kube-controller-manager --kubeconfig=/root/kubeconfig \
        --leader-elect=false --secure-port=0 --kube-api-qps=200
    kube_create api/v1/namespaces/default/configmaps \
        '{metadata: {name: orphan, ownerReferences: [{apiVersion: v1, kind: Secret, name: none, uid: none}]}}'
    wait_until kube_lacks api/v1/namespaces/default/configmaps/orphan
}

start_kubernetes() {
    local tree=$WORK/db-5 flags
    copy_files kube-apiserver db-5 /etc/kubernetes/pki
    install -m 0755 "$TARGET_DIR/kubernetes/$(cat "$TOP/tests/kubernetes/packaged-release")"/conda/bin/kube-{apiserver,controller-manager} \
        "$tree/usr/bin"
    openssl genrsa -out "$tree/root/accounts.key" 2048
    echo test,admin,1,system:masters >"$tree/root/tokens"
    echo "{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}],
        users: [{name: u, user: {token: test}}], clusters: [{name: c, cluster: {server: 'https://$(address db-5):6443',
        certificate-authority: /root/certs/apiserver.crt}}]}" >"$tree/root/kubeconfig"

    mapfile -t flags < <(recipe apiserver)
    on db-5 systemd-run --quiet --unit=apiserver kube-apiserver "${flags[@]}" --etcd-compaction-interval=10s \
        --advertise-address="$(address db-5)" --cert-dir=/root/certs --token-auth-file=/root/tokens \
        --service-account-issuer=https://test --service-account-{,signing-}key-file=/root/accounts.key \
        --service-cluster-ip-range=10.96.0.0/24
    wait_until kube_has api/v1/namespaces/default .metadata

    # The controllers look for new resources only every 30 seconds.
    kube_create apis/apiextensions.k8s.io/v1/customresourcedefinitions '{metadata: {name: widgets.example.com}, spec: {
        group: example.com, scope: Namespaced, names: {kind: Widget, plural: widgets},
        versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}'
    wait_until kube_has apis/example.com/v1/widgets .items
    start_controllers
}

kubernetes_runs_a_shop() {
    local number
    write_file --hosts "${BY_ADDRESS[@]}"
    printf '\n[[clients]]\nname = "kube-apiserver"\nkubernetes = true\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "" "provision deploy cluster.toml"
    operate 0 "clients/kube-apiserver" "provision pki status --cluster cluster.toml"
    reinstall db-5
    start_kubernetes

    kube_create api/v1/namespaces '{metadata: {name: shop}}'
    wait_until kube_has api/v1/namespaces/shop/serviceaccounts/default .metadata
    for number in {1..10}; do
        kube_create apis/apps/v1/namespaces/shop/deployments "{metadata: {name: web$number}, spec: {replicas: 4,
            selector: {matchLabels: {app: web$number}},
            template: {metadata: {labels: {app: web$number}}, spec: {containers: [{name: web, image: none}]}}}}"
    done
    kube_create api/v1/namespaces/shop/services \
        '{metadata: {name: web}, spec: {clusterIP: 10.96.0.80, selector: {app: web1}, ports: [{port: 80}]}}'
    kube_create api/v1/namespaces/shop/secrets '{metadata: {name: password}}'
    kube_create api/v1/namespaces/default/secrets '{metadata: {name: shop}}'
    kube_create apis/example.com/v1/namespaces/shop/widgets '{apiVersion: example.com/v1, kind: Widget, metadata: {name: one}}'
    kube_create api/v1/persistentvolumes '{metadata: {name: shop}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
        hostPath: {path: /srv}, persistentVolumeReclaimPolicy: Retain}}'
    kube_create api/v1/namespaces/shop/persistentvolumeclaims \
        '{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}'
    wait_until kube_has "$SHOP_PODS" '.items | length == 40'
    wait_until kube_has api/v1/namespaces/shop/persistentvolumeclaims/data '.status.phase == "Bound"'
    wait_until kube_has api/v1/namespaces/shop/endpoints/web .metadata
    wait_until kube_has apis/discovery.k8s.io/v1/namespaces/shop/endpointslices '.items[0]'
}

deleted_namespace_returns_from_the_archive() {
    local before count revision second
    before=$(shop_uids)
    count=$(wc -l <<<"$before")
    revision=$(kube "$SHOP_PODS" | jq --raw-output .metadata.resourceVersion)
    # Times have a resolution of one second.
    second=$((EPOCHSECONDS + 1))
    sleep 2
    kube api/v1/namespaces/shop --request DELETE >/dev/null
    kube api/v1/namespaces/default/secrets/shop --request DELETE >/dev/null
    wait_until kube_lacks api/v1/namespaces/shop
    wait_until kube_has api/v1/persistentvolumes/shop '.status.phase == "Released"'
    wait_for "provision backup undo" db-1 holdfast undo --namespace shop --to-revision "$revision"

    expect 0 "" db-5 systemctl stop controllers
    wait_for "Stop kube-controller-manager" db-1 provision backup undo --namespace shop --to "@$second"
    operate 3 "the namespace shopp had no key" "provision backup undo --namespace shopp --to @$second --cluster cluster.toml"
    operate 0 "Stop kube-controller-manager" "provision backup undo --namespace shop --to @$second --cluster cluster.toml"
    said $'\nprovision backup undo --namespace shop --cluster cluster.toml --to 2'
    # The revision of that plan may be compacted by now.
    operate 0 "Undone: $count of $count keys" "provision backup undo --namespace shop --to @$second --cluster cluster.toml --yes"
    start_controllers

    wait_until kube_has api/v1/persistentvolumes/shop '.status.phase == "Bound"'
    wait_until kube_has apis/networking.k8s.io/v1/ipaddresses/10.96.0.80 '.spec.parentRef.name == "web"'
    kube_lacks api/v1/namespaces/default/secrets/shop || fail "an object of another namespace is back"
    diff <(echo "$before") <(shop_uids) || fail "the objects have changed"

    # The controllers go on from the restored objects.
    kube apis/apps/v1/namespaces/shop/deployments/web1 --request PATCH --header 'Content-Type: application/merge-patch+json' \
        --data '{"spec": {"replicas": 5}}' >/dev/null
    wait_until kube_has "$SHOP_PODS" '.items | length == 41'
    [ "$(shop_uids | grep --count --fixed-strings "$before")" = "$count" ] || fail "objects were replaced"
    on db-5 systemctl kill --signal=KILL apiserver controllers
}
