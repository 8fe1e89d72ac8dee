// Makes calls with grpc-go, as tests/it/grpc_libraries.rs describes: caller HOST:PORT
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// raw is a codec that passes bytes through unchanged.
type raw struct{}

func (raw) Name() string                        { return "proto" }
func (raw) Marshal(message any) ([]byte, error) { return message.([]byte), nil }
func (raw) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = data
	return nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func endAfter(ending string, patience time.Duration) (context.Context, context.CancelFunc) {
	if ending == "deadline" {
		return context.WithTimeout(context.Background(), patience)
	}
	ctx, cancel := context.WithCancel(context.Background())
	time.AfterFunc(patience, cancel)
	return ctx, cancel
}

// call returns the number of bytes in the responses.
func call(ctx context.Context, connection *grpc.ClientConn, path, kind string, message []byte) (int, error) {
	var answer []byte
	if kind == "unary" {
		err := connection.Invoke(ctx, path, message, &answer)
		return len(answer), err
	}
	stream, err := connection.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, path)
	if err != nil {
		return 0, err
	}
	// If this fails, the next receive returns the error.
	_ = stream.SendMsg(message)
	for received := 0; ; received += len(answer) {
		if err := stream.RecvMsg(&answer); err == io.EOF {
			return received, nil
		} else if err != nil {
			return received, err
		}
	}
}

func main() {
	connection := must(grpc.NewClient(os.Args[1],
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.ForceCodec(raw{}))))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		path, kind, ending, times := words[0], words[1], words[2], words[3:]
		message := must(os.ReadFile("message"))
		results := make([]string, len(times))
		var calls sync.WaitGroup
		for number, microseconds := range times {
			calls.Go(func() {
				ctx, cancel := endAfter(ending, time.Duration(must(strconv.Atoi(microseconds)))*time.Microsecond)
				defer cancel()
				received, err := call(ctx, connection, path, kind, message)
				results[number] = fmt.Sprintf("%d:%d", status.Code(err), received)
			})
		}
		calls.Wait()
		fmt.Println(strings.Join(results, " "))
	}
}
