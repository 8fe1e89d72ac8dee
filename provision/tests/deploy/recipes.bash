# shellcheck shell=bash
# The scenarios of deploy/chains that run the recipes of the manual with the real clients. Those run on db-4 and db-5,
# which are no members, and have no package of Holdfast.

chain recipes \
    applications_of_the_recipes_are_deployed \
    "patroni_fails_over_with_the_files_of_its_table applications_of_the_recipes_are_deployed" \
    "go_and_node_write_from_a_unit applications_of_the_recipes_are_deployed" \
    "nginx_writes_with_lua applications_of_the_recipes_are_deployed" \
    "api_server_starts_with_the_copied_files applications_of_the_recipes_are_deployed"

# shellcheck disable=SC2034 # `chains` installs them.
RECIPE_PACKAGES=patroni,python3-etcd,postgresql,nginx,libnginx-mod-http-lua,curl,libatomic1

recipe() {
    "$TOP/tests/tools/print-recipe" "$1"
}

# copy_files APPLICATION NODE DIR
copy_files() {
    mkdir -p "$WORK/$2$3"
    cp -r "$HOME_DIR/cluster.secrets/clients/$1/." "$WORK/$2$3"
    chmod 0700 "$WORK/$2$3"
}

applications_of_the_recipes_are_deployed() {
    write_file --hosts "${BY_ADDRESS[@]}"
    printf '\n[[clients]]\nname = "%s"\n%s\n' orders 'write = ["/service/orders/"]' web 'write = ["/web/"]' \
        kube-apiserver 'kubernetes = true' >>"$HOME_DIR/cluster.toml"
    operate 0 "To connect an application, copy its directory" "provision deploy cluster.toml"
    reinstall db-4 db-5
}

go_and_node_write_from_a_unit() {
    local tree=$WORK/db-4
    copy_files web db-4 /etc/web/holdfast
    on db-4 sh -c 'useradd --system web && chown -R web: /etc/web/holdfast'
    install -m 0755 "$TARGET_DIR/recipes/web" "$(readlink -f "$(command -v node)")" "$tree/usr/bin"
    cp -r "$TARGET_DIR/clients/node/node_modules" "$tree/opt"
    recipe node >"$tree/opt/web.mjs"
    { recipe unit && printf 'Type=oneshot\nExecStart=/usr/bin/web\n'; } >"$tree/etc/systemd/system/go.service"
    { recipe unit && printf 'Type=oneshot\nExecStart=/usr/bin/node /opt/web.mjs\n'; } >"$tree/etc/systemd/system/node.service"

    expect 0 "" db-4 systemctl start go
    expect 0 "from Go" db-1 holdfast get /web/hello
    expect 0 "" db-4 systemctl start node
    expect 0 "from Node.js" db-1 holdfast get /web/hello
    ! on db-4 journalctl --grep 'client\.env' || fail "systemd complains about client.env"
}

nginx_writes_with_lua() {
    copy_files web db-5 /etc/web/holdfast
    recipe nginx >"$WORK/db-5/etc/nginx/conf.d/web.conf"
    expect 0 "" db-5 systemctl start nginx
    expect 0 "200 OK" db-5 curl --silent http://127.0.0.1:8080/hello
    expect 0 "from nginx" db-1 holdfast get /web/hello
}

api_server_starts_with_the_copied_files() {
    start_api_server
    on db-5 systemctl kill --signal=KILL apiserver
    install -m 0755 "$(PATH=$TARGET_DIR/kubeadm/bin:$PATH command -v kubeadm)" "$WORK/db-5/usr/bin"
    expect 0 ok db-5 kubeadm config validate --config /etc/kubernetes/pki/kubeadm-etcd.yaml
}

# start_api_server [FLAG...]: on db-5.
# shellcheck disable=SC2120 # way-back.bash passes flags.
start_api_server() {
    local tree=$WORK/db-5 flags
    copy_files kube-apiserver db-5 /etc/kubernetes/pki
    install -m 0755 "$TARGET_DIR/kubernetes/$(cat "$TOP/tests/kubernetes/packaged-release")/kube-apiserver" "$tree/usr/bin"
    in_network db-5 ip route replace default via "$(address operator)"

    mapfile -t flags < <(recipe apiserver)
    openssl genrsa -out "$tree/root/accounts.key" 2048
    on db-5 systemd-run --quiet --unit=apiserver kube-apiserver "${flags[@]}" "$@" --service-account-issuer=https://test \
        --service-account-{,signing-}key-file=/root/accounts.key --service-cluster-ip-range=10.96.0.0/24
    wait_for /registry/namespaces/kube-system db-1 holdfast get --prefix --keys-only /registry/namespaces/
}

# Patroni uses only the JSON gateway.
patroni_fails_over_with_the_files_of_its_table() {
    local node patronictl="patronictl --config-file /etc/patroni/config.yml"
    for node in db-4 db-5; do
        copy_files orders "$node" /etc/patroni/holdfast
        patroni_config "$node" >"$WORK/$node/etc/patroni/config.yml"
        on "$node" sh -c 'chown -R postgres: /etc/patroni/holdfast && systemctl start patroni'
        wait_for '"running"' "$node" sh -c "$patronictl list --format json | tr '}' '\n' | grep '\"$node\"'"
    done
    expect 0 db-4 db-1 holdfast get /service/orders/leader
    expect 0 "" db-4 systemctl stop patroni
    wait_for db-5 db-1 holdfast get /service/orders/leader
    wait_for "CREATE TABLE" db-5 sudo -u postgres psql --host /tmp --port 5433 --command 'create table t ()'
    expect 0 "" db-5 systemctl stop patroni
}

patroni_config() {
    recipe patroni
    cat <<CONFIG
name: $1
restapi: {listen: "0.0.0.0:8008", connect_address: "$(address "$1"):8008"}
bootstrap: {dcs: {ttl: 30, loop_wait: 2}}
postgresql:
  listen: 0.0.0.0:5433
  connect_address: $(address "$1"):5433
  data_dir: /var/lib/postgresql/test
  bin_dir: $(cd "$WORK/$1" && echo /usr/lib/postgresql/"$(ls usr/lib/postgresql)"/bin)
  parameters: {unix_socket_directories: /tmp}
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
  authentication: {superuser: {username: postgres}, replication: {username: replicator, password: test}}
CONFIG
}
